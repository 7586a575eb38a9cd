// node-redis as a client of Redis Cluster: writes while the leader dies, then what programs use.
import assert from 'node:assert/strict'
import { createCluster } from 'redis'

const rootNodes = process.env.REDIS_NODES.split(',').map(node => ({ url: `redis://${node}` }))
const client = createCluster({ rootNodes })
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
for (const { client: node } of client.masters) {
  for await (const keys of (await node).scanIterator({ MATCH: 'key:*', COUNT: 100 })) {
    for (const key of keys) found.add(key)
  }
}
assert.deepEqual(found, new Set(written))

assert.deepEqual(await client.multi().incr('visits').expire('visits', 60).exec(), [1, 1])
const script = 'return redis.call("incrby", KEYS[1], ARGV[1])'
assert.equal(await client.eval(script, { keys: ['visits'], arguments: ['5'] }), 6)

const reader = createCluster({ rootNodes, useReplicas: true })
reader.on('error', () => {}) // one of the nodes is dead
await reader.connect()
await client.set('fresh', 1)
for (let read = 0; read < 20; read++) assert.equal(await reader.get('fresh'), '1')
await reader.close()

const heard = new Promise(resolve => client.subscribe('news', resolve).then(() => {
  client.publish('news', 'hello')
}))
assert.equal(await heard, 'hello')

const used = 'many at once, SCAN, MULTI, script, reads of replicas, messages'
console.log(`kept ${written.length} writes, ${failed} failed; ${used}`)
await client.close()
