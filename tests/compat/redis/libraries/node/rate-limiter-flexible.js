// rate-limiter-flexible: no visitor gets more than the limit while a node dies.
import assert from 'node:assert/strict'
import Redis from 'ioredis'
import { RateLimiterRedis, RateLimiterRes } from 'rate-limiter-flexible'

const LIMIT = 20
const client = new Redis(process.env.REDIS_URL)
client.on('error', () => {}) // it connects again
const limiter = new RateLimiterRedis({
  storeClient: client,
  points: LIMIT,
  duration: 3600,
  blockDuration: 7200
})

let failed = 0
async function allowed(visitor) {
  try {
    await limiter.consume(visitor)
    return true
  } catch (refused) {
    if (refused instanceof RateLimiterRes) return false
    failed += 1
    return allowed(visitor)
  }
}

// The test kills the leader after "ready", and sets this key when there is a new one.
let visitors = 0
while (!(await client.exists('leader-killed').catch(() => 0))) {
  let requests = 0
  while (await allowed(`visitor-${visitors}`)) requests += 1
  // Less is possible: ioredis repeats a request without an answer, which may have been counted.
  assert(requests <= LIMIT, `visitor ${visitors} got ${requests} requests`)
  if (++visitors === 5) console.log('ready')
}

const { consumedPoints, remainingPoints, msBeforeNext } = await limiter.get('visitor-0')
assert.deepEqual([consumedPoints, remainingPoints], [LIMIT + 1, 0])
assert(msBeforeNext > 3_600_000, 'the visitor is blocked for longer than the window')
assert.equal(await limiter.delete('visitor-0'), true)
assert.equal((await limiter.consume('visitor-0')).remainingPoints, LIMIT - 1)
assert.equal((await limiter.reward('visitor-0')).consumedPoints, 0)
assert.equal((await limiter.penalty('visitor-0', 5)).consumedPoints, 5)

console.log(`limited ${visitors} visitors to ${LIMIT} requests, ${failed} failed; block, reward, penalty`)
await client.quit()
