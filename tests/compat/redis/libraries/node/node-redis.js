// node-redis: writes while a node dies, then a transaction, a script, a scan, bytes and messages.
import assert from 'node:assert/strict'
import { createClient, defineScript, RESP_TYPES, WatchError } from 'redis'

const release = defineScript({
  SCRIPT: `if redis.call("get",KEYS[1]) == ARGV[1] then
             return redis.call("del",KEYS[1])
           else
             return 0
           end`,
  NUMBER_OF_KEYS: 1,
  parseCommand(parser, key, owner) {
    parser.pushKey(key)
    parser.push(owner)
  },
  transformReply: reply => reply
})
const client = createClient({ url: process.env.REDIS_URL, scripts: { release } })
client.on('error', () => {}) // it connects again
await client.connect()

// The test kills the leader after "ready", and sets this key when there is a new one.
const written = []
let failed = 0
let killed = 0
while (!killed) {
  const key = `key:${written.length}`
  try {
    await client.set(key, key.toUpperCase(), { expiration: { type: 'EX', value: 3600 } })
  } catch {
    failed += 1
    continue
  }
  if (written.push(key) === 100) console.log('ready')
  killed = await client.exists('leader-killed').catch(() => 0)
}

// Commands that start together are sent together.
const values = await Promise.all(written.map(key => client.get(key)))
assert.deepEqual(values, written.map(key => key.toUpperCase()))

const found = new Set()
for await (const keys of client.scanIterator({ MATCH: 'key:*', COUNT: 100 })) {
  for (const key of keys) found.add(key)
}
assert.deepEqual(found, new Set(written))

assert.deepEqual(await client.multi().incr('visits').expire('visits', 60).exec(), [1, 1])
const other = await client.duplicate().connect()
await client.watch('visits')
await other.incr('visits')
await assert.rejects(client.multi().set('visits', 0).exec(), WatchError)
await other.close()

const bytes = Buffer.from([0, 255, 13, 10])
await client.set('bytes', bytes)
const asBytes = client.withTypeMapping({ [RESP_TYPES.BLOB_STRING]: Buffer })
assert.deepEqual(await asBytes.getDel('bytes'), bytes)

const once = { condition: 'NX', expiration: { type: 'PX', value: 60_000 } }
assert.equal(await client.set('lock', 'mine', once), 'OK')
assert.equal(await client.set('lock', 'yours', once), null)
assert.equal(await client.release('lock', 'yours'), 0)
assert.equal(await client.release('lock', 'mine'), 1)

// Each connection reaches another node.
const listener = await client.duplicate().connect()
const heard = new Set()
const both = new Promise(resolve => {
  const hear = (message, channel) => {
    if (heard.add(`${channel} ${message}`).size === 2) resolve()
  }
  listener.subscribe('news', hear)
  listener.pSubscribe('__keyevent@*__:expired', hear)
})
await listener.ping()
await client.publish('news', 'hello')
await client.set('short', 'x', { expiration: { type: 'PX', value: 1 } })
await both
const expired = `__keyevent@${client.options.database ?? 0}__:expired`
assert.deepEqual(heard, new Set(['news hello', `${expired} short`]))
await listener.close()

const used = 'SCAN, MULTI, WATCH, bytes, lock, script, messages'
console.log(`kept ${written.length} writes, ${failed} failed; ${used}`)
await client.close()
