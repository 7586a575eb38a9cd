// connect-redis: visitors of an Express application log in while a node dies, and stay logged in.
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { RedisStore } from 'connect-redis'
import express from 'express'
import session from 'express-session'
import { createClient } from 'redis'

const client = createClient({ url: process.env.REDIS_URL })
client.on('error', () => {}) // it connects again
await client.connect()
const store = new RedisStore({ client, ttl: 3600 })

const app = express()
app.use(session({ store, secret: 'a test', resave: false, saveUninitialized: false }))
app.post('/login/:name', (request, response) => {
  request.session.name = request.params.name
  // Without this, the answer would not say whether the session was saved.
  request.session.save(error => response.sendStatus(error ? 503 : 200))
})
app.post('/logout', (request, response) => {
  request.session.destroy(error => response.sendStatus(error ? 503 : 200))
})
app.get('/name', (request, response) => response.json(request.session.name ?? null))
const server = app.listen(0, '127.0.0.1')
await once(server, 'listening')

const ask = (method, path, cookie) =>
  fetch(`http://127.0.0.1:${server.address().port}${path}`, { method, headers: { cookie } })

// The test kills the leader after "ready", and sets this key when there is a new one.
const cookies = []
let failed = 0
while (!(await client.exists('leader-killed').catch(() => 0))) {
  const response = await ask('POST', `/login/visitor-${cookies.length}`, '')
  if (response.status !== 200) {
    failed += 1
    continue
  }
  if (cookies.push(response.headers.get('set-cookie').split(';')[0]) === 100) console.log('ready')
}

for (const [number, cookie] of cookies.entries()) {
  const response = await ask('GET', '/name', cookie)
  assert.equal(await response.json(), `visitor-${number}`)
}
// A login without an answer may have left a session too.
const sessions = await store.length()
assert(sessions >= cookies.length && sessions <= cookies.length + failed, `${sessions} sessions`)
assert.equal((await store.all()).length, sessions)

assert.equal((await ask('POST', '/logout', cookies[0])).status, 200)
assert.equal(await (await ask('GET', '/name', cookies[0])).json(), null)
await store.clear()
assert.equal(await store.length(), 0)

console.log(`kept ${cookies.length} sessions, ${failed} failed; read, listed, ended and cleared them`)
server.close()
server.closeAllConnections()
await client.close()
