// redis-om: entities in hashes, while a leader dies to which no client is connected.
import assert from 'node:assert/strict'
import { setTimeout as sleep } from 'node:timers/promises'
import { EntityId, EntityKeyName, Repository, Schema } from 'redis-om'
import { createClient } from 'redis'

// A command may fail only if its own node restarts.
const tolerate = (error) => assert.ok(process.env.REDIS_RESTARTS, error)
const again = (action) => action().catch((error) => tolerate(error) ?? again(action))
const client = await createClient({ url: process.env.REDIS_URL }).on('error', tolerate).connect()
const schema = new Schema(
  'visitor',
  {
    name: { type: 'string' },
    visits: { type: 'number' },
    isMember: { type: 'boolean' },
    since: { type: 'date' },
    place: { type: 'point' },
    tags: { type: 'string[]' }
  },
  { dataStructure: 'HASH' }
)
const visitors = new Repository(schema, client)

// The test kills the leader after "ready", and sets this key when there is a new one.
const saved = []
while (!(await again(() => client.exists('leader-killed')))) {
  const number = saved.length
  const fields = {
    name: `visitor ${number}`,
    visits: number,
    isMember: number % 2 === 0,
    since: new Date(number * 1000),
    place: { longitude: number % 90, latitude: 52 },
    tags: ['a', `${number}`]
  }
  const visitor = await again(() => visitors.save(`${number}`, fields))
  await again(() => client.hExpire(visitor[EntityKeyName], 'name', 3600))
  if (saved.push(visitor) === 100) console.log('ready')
}

const fetched = await visitors.fetch(saved.map((visitor) => visitor[EntityId]))
assert.deepEqual(fetched, saved)
const [first, second, third] = saved
assert.ok((await client.hTTL(first[EntityKeyName], 'name'))[0] > 0)
await client.hpExpire(first[EntityKeyName], 'name', 1)
while ((await visitors.fetch('0')).name !== undefined) await sleep(10)
assert.equal((await visitors.fetch('0')).visits, 0)

await visitors.expire('1', 3600)
assert.ok((await client.ttl(second[EntityKeyName])) > 0)
await visitors.remove('2')
assert.equal(await client.exists(third[EntityKeyName]), 0)
// An entity without a value has no key.
await visitors.save('1', {})
assert.equal(await client.exists(second[EntityKeyName]), 0)

console.log(`${saved.length} entities are there, and their fields expire`)
await client.close()
