// BullMQ: each acknowledged job runs, although a node dies, and its events arrive.
import assert from 'node:assert/strict'
import { Queue, QueueEvents, Worker } from 'bullmq'
import Redis from 'ioredis'

const { hostname: host, port, pathname } = new URL(process.env.REDIS_URL)
const connection = { host, port, db: Number(pathname.slice(1)), maxRetriesPerRequest: null }
const quietly = (made) => made.on('error', () => {}) // it connects again
const queue = quietly(new Queue('mail', { connection }))
const events = quietly(new QueueEvents('mail', { connection }))

const runs = new Map()
const work = async ({ data }) => {
  runs.set(data.number, (runs.get(data.number) ?? 0) + 1)
  return data.number * 2
}
const worker = quietly(new Worker('mail', work, { connection, concurrency: 5 }))
await events.waitUntilReady()

// The test kills the leader after "ready", and sets this key when there is a new one.
const client = quietly(new Redis(process.env.REDIS_URL))
let failed = 0
const acknowledged = []
for (let number = 0; !(await client.exists('leader-killed').catch(() => 0)); number++) {
  const options = { priority: number % 3, delay: number % 5 === 0 ? 100 : 0, attempts: 3 }
  await queue.add('letter', { number }, options).then(
    () => acknowledged.push(number),
    () => failed++
  )
  if (number === 50) console.log('ready')
}
const missing = () => acknowledged.filter((number) => !runs.has(number))
while (missing().length > 0) await new Promise((done) => worker.once('completed', done))

// The events come through a stream.
const last = await queue.add('letter', { number: -1 })
assert.equal(await last.waitUntilFinished(events, 30_000), -2)
await queue.pause()
assert.equal(await queue.isPaused(), true)
await worker.close()
await queue.obliterate({ force: true })
assert.equal(await queue.count(), 0)

const repeated = [...runs.values()].filter((times) => times > 1).length
console.log(`ran ${acknowledged.length} jobs, ${repeated} of them again, ${failed} not added`)
await events.close()
await queue.close()
await client.quit()
