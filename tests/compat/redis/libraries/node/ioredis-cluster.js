// ioredis as a client of Redis Cluster: writes while the leader dies, then what programs use.
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { setImmediate } from 'node:timers/promises'
import calculateSlot from 'cluster-key-slot'
import { Cluster } from 'ioredis'

const nodes = process.env.REDIS_NODES.split(',').map(node => {
  const [host, port] = node.split(':')
  return { host, port: Number(port) }
})
const client = new Cluster(nodes, {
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

// After MOVED, ioredis corrects one slot at once and the others later. Meanwhile it refuses a
// pipeline with keys of both kinds, as it does one with the keys of several primaries.
const refresh = () => new Promise(done => client.refreshSlotsCache(done))
while (await refresh()) await setImmediate()
const byPrimary = new Map()
for (const key of written) {
  const [primary] = client.slots[calculateSlot(key)]
  if (!byPrimary.has(primary)) byPrimary.set(primary, [])
  byPrimary.get(primary).push(key)
}
for (const keys of byPrimary.values()) {
  const values = await client.pipeline(keys.map(key => ['get', key])).exec()
  assert.deepEqual(values, keys.map(key => [null, key.toUpperCase()]))
}

const found = new Set()
for (const node of client.nodes('master')) {
  for await (const keys of node.scanStream({ match: 'key:*', count: 100 })) {
    for (const key of keys) found.add(key)
  }
}
assert.deepEqual(found, new Set(written))

const replies = await client.multi().incr('visits').expire('visits', 60).exec()
assert.deepEqual(replies, [[null, 1], [null, 1]])
assert.equal(await client.set('lock', 'mine', 'PX', 60_000, 'NX'), 'OK')
assert.equal(await client.release('lock', 'yours'), 0)
assert.equal(await client.release('lock', 'mine'), 1)

const reader = new Cluster(nodes, { scaleReads: 'slave' })
await client.set('fresh', 1)
for (let read = 0; read < 20; read++) assert.equal(await reader.get('fresh'), '1')
await reader.quit()

const heard = once(client, 'message')
await client.subscribe('news')
await client.publish('news', 'hello')
assert.deepEqual(await heard, ['news', 'hello'])

const used = 'pipeline, SCAN, MULTI, lock, script, reads of replicas, messages'
console.log(`kept ${written.length} writes, ${failed} failed; ${used}`)
await client.quit()
