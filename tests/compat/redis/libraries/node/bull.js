// bull: each acknowledged job runs, although a node dies.
import assert from 'node:assert/strict'
import Queue from 'bull'

const WORKERS = 5
const queue = new Queue('mail', process.env.REDIS_URL)
queue.on('error', () => {}) // it connects again

const runs = new Map()
queue.process(WORKERS, async ({ data }) => {
  runs.set(data.number, (runs.get(data.number) ?? 0) + 1)
  return data.number * 2
})

// The test kills the leader after "ready", and sets this key when there is a new one.
let failed = 0
const acknowledged = []
for (let number = 0; !(await queue.client.exists('leader-killed').catch(() => 0)); number++) {
  const options = { priority: number % 3, delay: number % 5 === 0 ? 100 : 0, attempts: 3 }
  await queue.add({ number }, options).then(
    () => acknowledged.push(number),
    () => failed++
  )
  if (number === 50) console.log('ready')
}

const missing = () => acknowledged.filter((number) => !runs.has(number))
while (missing().length > 0) await new Promise((done) => queue.once('completed', done))
while ((await queue.getActiveCount()) > 0) await new Promise((done) => setImmediate(done))

const [job] = await queue.getCompleted(0, 0)
assert.equal(job.returnvalue, job.data.number * 2)
await queue.pause()
await queue.add({ number: -1 })
assert.equal((await queue.getJobCounts()).paused, 1)
await queue.obliterate({ force: true })
assert.equal(await queue.count(), 0)

const repeated = [...runs.values()].filter((times) => times > 1).length
console.log(`ran ${acknowledged.length} jobs, ${repeated} of them again, ${failed} not added`)
await queue.close()
