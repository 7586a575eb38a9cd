// BullMQ: `drain()` deletes as many jobs as the argument says, in one script. For ../../sizes.
import assert from 'node:assert/strict'
import { Queue } from 'bullmq'
import Redis from 'ioredis'

const JOBS = Number(process.argv[2])
const BATCH = 1000

const connection = new Redis(process.env.REDIS_URL)
const queue = new Queue('drained', { connection })

// BullMQ runs a script for each job that it adds. Copies of one job are ready much sooner.
const { id } = await queue.add('letter', { to: 'a reader' })
const fields = await connection.hgetall(queue.toKey(id))
for (let first = 2; first <= JOBS; first += BATCH) {
  const ids = Array.from({ length: Math.min(BATCH, JOBS + 1 - first) }, (_, at) => first + at)
  const batch = connection.multi()
  for (const copy of ids) batch.hset(queue.toKey(copy), fields)
  for (const [error] of await batch.lpush(queue.toKey('wait'), ids).exec()) assert.ifError(error)
}
assert.equal((await queue.getJob(String(JOBS))).name, 'letter')
assert.equal(await queue.getWaitingCount(), JOBS)

const begun = performance.now()
await queue.drain()
const seconds = (performance.now() - begun) / 1000
assert.equal(await queue.count(), 0)
// The key of a job ends with its number.
assert.equal((await connection.keys('bull:drained:[0-9]*')).length, 0)

console.log(`BullMQ drained ${JOBS} jobs in ${seconds.toFixed(1)} s`)
await queue.close()
await connection.quit()
