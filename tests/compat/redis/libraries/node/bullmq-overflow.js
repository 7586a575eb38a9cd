// BullMQ: `add JOBS PAGES` adds delayed jobs, and `work JOBS` runs them. Each job writes pages to a
// cache in the same database. For ../../queues/test_overflow.py.
import assert from 'node:assert/strict'
import { appendFileSync } from 'node:fs'
import { Queue, Worker } from 'bullmq'
import Redis from 'ioredis'

const [verb, jobs, pages] = [process.argv[2], ...process.argv.slice(3).map(Number)]
const PAGE = 'x'.repeat(4000)

const connection = new Redis(process.env.REDIS_URL, { maxRetriesPerRequest: null })
const queue = new Queue('overflow', { connection })

async function render({ data }) {
  const writes = connection.pipeline()
  for (let page = 0; page < data.pages; page++) {
    const key = `page:${data.name}:${page}`
    writes.set(key, PAGE, 'EX', 3600).expire(key, 3600)
  }
  for (const [error] of await writes.exec()) assert.ifError(error)
}

if (verb === 'add') {
  for (let number = 0; number < jobs; number++) {
    await queue.add('render', { name: `bullmq-${number}`, pages }, { delay: 3_600_000 })
  }
} else {
  await queue.promoteJobs()
  const worker = new Worker('overflow', render, { connection, lockDuration: 600_000 })
  let completed = 0
  await new Promise((resolve, reject) => {
    // A job whose lock is gone cannot complete, and gives an error.
    worker.on('error', reject).on('failed', (_, error) => reject(error))
    worker.on('completed', ({ data }) => {
      appendFileSync(process.env.JOBS_DONE, `${data.name}\n`)
      if (++completed === jobs) resolve()
    })
  })
  await worker.close()
}
await queue.close()
await connection.quit()
