// ioredis: writes while a node dies, then a pipeline, a transaction, a script, a scan and messages.
import assert from 'node:assert/strict'
import { once } from 'node:events'
import Redis from 'ioredis'

const client = new Redis(process.env.REDIS_URL, {
  scripts: {
    release: {
      numberOfKeys: 1,
      lua: `if redis.call("get",KEYS[1]) == ARGV[1] then
              return redis.call("del",KEYS[1])
            else
              return 0
            end`
    }
  }
})
client.on('error', () => {}) // it connects again

// The test kills the leader after "ready", and sets this key when there is a new one.
const written = []
let failed = 0
let killed = 0
while (!killed) {
  const key = `key:${written.length}`
  try {
    await client.set(key, key.toUpperCase(), 'EX', 3600)
  } catch {
    failed += 1
    continue
  }
  if (written.push(key) === 100) console.log('ready')
  killed = await client.exists('leader-killed').catch(() => 0)
}

const pipeline = client.pipeline()
for (const key of written) pipeline.get(key)
const values = await pipeline.exec()
assert.deepEqual(values, written.map(key => [null, key.toUpperCase()]))

const found = new Set()
for await (const keys of client.scanStream({ match: 'key:*', count: 100 })) {
  for (const key of keys) found.add(key)
}
assert.deepEqual(found, new Set(written))

// One command of the transaction fails, and the others take effect, as in Redis.
await client.set('word', 'hello')
const [visits, word, seconds] = await client.multi().incr('visits').incr('word').ttl('word').exec()
assert.deepEqual([visits, seconds], [[null, 1], [null, -1]])
assert.match(word[0].message, /not an integer/)

assert.equal(await client.set('lock', 'mine', 'PX', 60_000, 'NX'), 'OK')
assert.equal(await client.set('lock', 'yours', 'PX', 60_000, 'NX'), null)
assert.equal(await client.release('lock', 'yours'), 0)
assert.equal(await client.release('lock', 'mine'), 1)

// Each connection reaches another node.
const listener = client.duplicate()
const heard = []
listener.on('message', (channel, message) => heard.push(`${channel} ${message}`))
const expired = `__keyevent@${client.options.db}__:expired`
await listener.subscribe('news', expired)
await client.publish('news', 'hello')
await client.set('short', 'x', 'PX', 1)
while (heard.length < 2) await once(listener, 'message')
assert.deepEqual(new Set(heard), new Set(['news hello', `${expired} short`]))
await listener.quit()

const used = 'pipeline, SCAN, MULTI, lock, script, messages'
console.log(`kept ${written.length} writes, ${failed} failed; ${used}`)
await client.quit()
