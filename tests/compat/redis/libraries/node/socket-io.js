// Socket.IO's sharded adapter: messages reach the sockets of all servers, while a leader dies to
// which no client is connected.
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { createServer } from 'node:http'
import { setTimeout as sleep } from 'node:timers/promises'
import { createShardedAdapter } from '@socket.io/redis-adapter'
import { createClient } from 'redis'
import { Server } from 'socket.io'
import { io } from 'socket.io-client'

const until = async (holds) => {
  while (!(await holds())) await sleep(10)
}
// A command may fail only if its own node restarts.
const tolerate = (error) => assert.ok(process.env.REDIS_RESTARTS, error)
const connect = () => createClient({ url: process.env.REDIS_URL }).on('error', tolerate).connect()
const redis = await connect()

// Two servers, each with a client in the room.
const heard = [new Set(), new Set()]
const servers = []
const sockets = []
for (const mine of heard) {
  const publisher = await connect()
  const subscriber = await connect()
  const http = createServer().listen(0, '127.0.0.1')
  await once(http, 'listening')
  const server = new Server(http, { adapter: createShardedAdapter(publisher, subscriber) })
  server.on('connection', (socket) => {
    socket.join('room')
    socket.emit('joined')
  })
  server.on('sum', (one, other, reply) => reply(one + other))
  const socket = io(`http://127.0.0.1:${http.address().port}`, { transports: ['websocket'] })
  socket.on('news', (number) => mine.add(number))
  socket.on('question', (reply) => reply(mine.size))
  servers.push(server)
  sockets.push(socket)
  await new Promise((done) => socket.once('joined', done))
}
// Subscriptions arrive at the other nodes after a moment.
const subscribers = () => redis.sendCommand(['PUBSUB', 'SHARDNUMSUB', 'socket.io#/#room#'])
await until(async () => (await subscribers())[1] === 2)

// The test kills the leader after "ready", and sets this key when there is a new one.
let sent = 0
while (!(await redis.exists('leader-killed').catch(tolerate))) {
  servers[sent % 2].to('room').emit('news', sent)
  if (++sent === 100) console.log('ready')
}
if (process.env.REDIS_RESTARTS) {
  // Messages are lost until the servers have subscribed again.
  await until(async () => (await subscribers())[1] === 2)
  sent += 2
  for (let number = 0; number < sent; number++) servers[number % 2].to('room').emit('news', number)
}
await until(() => heard.every((numbers) => numbers.size === sent))

// Servers ask each other, and the clients of each other.
assert.deepEqual(await servers[0].timeout(30_000).emitWithAck('question'), [sent, sent])
assert.deepEqual(await servers[0].serverSideEmitWithAck('sum', 1, 2), [3])
servers[0].in('room').disconnectSockets()
await until(() => sockets.every((socket) => !socket.connected))

console.log(`${sent} messages reached the clients of both servers, which ask each other`)
process.exit()
