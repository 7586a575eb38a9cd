// The queries of RedisInsight, a browser for databases, while a leader dies to which it is not
// connected. It uses ioredis, too, and keeps cursors as numbers of JavaScript.
import assert from 'node:assert/strict'
import Redis from 'ioredis'

const HOUR = 3600
const client = new Redis(process.env.REDIS_URL)
const ask = (...command) => client.call(...command)
const pipeline = async (commands) => {
  const replies = await client.pipeline(commands).exec()
  assert.ok(replies.every(([error]) => !error), `${replies}`)
  return replies.map(([, reply]) => reply)
}
const pairs = (flat) =>
  Object.fromEntries(flat.flatMap((name, at) => (at % 2 === 0 ? [[name, flat[at + 1]]] : [])))
const numbers = [...Array(1500).keys()]

await client.set('text', 'x'.repeat(5000), 'EX', HOUR)
await client.rpush('list', numbers)
await client.hset('hash', Object.fromEntries(numbers.map((number) => [`field ${number}`, number])))
await ask('hexpire', 'hash', HOUR, 'fields', 1, 'field 0')
await client.sadd('set', numbers)
await client.zadd('sorted', numbers.flatMap((number) => [number / 2, number]))
await client.xadd('stream', '1-1', 'number', 1)
await client.xadd('stream', '1-2', 'number', 2)
await client.mset(Object.fromEntries(numbers.map((number) => [`many:${number}`, number])))
// INFO shows what the node has applied so far.
while (!/db0:keys=150\d/.test(await ask('info', 'keyspace')));
const LENGTHS = { list: 'llen', hash: 'hlen', set: 'scard', sorted: 'zcard', text: 'strlen' }

/** Goes on where the last step ended, as the user scrolls down. */
async function scan(command, ...more) {
  const found = []
  let cursor = 0
  do {
    const [next, page] = await ask(...command, `${cursor}`, 'MATCH', '*', 'COUNT', 500, ...more)
    cursor = parseInt(next, 10)
    found.push(...page)
  } while (cursor !== 0)
  return found
}

async function openDatabase() {
  assert.deepEqual(await ask('module', 'list'), [])
  assert.ok(pairs(await ask('hello')).version >= '7.4')
  const info = Object.fromEntries(
    (await ask('info')).split('\r\n').flatMap((line) => (line.includes(':') ? [line.split(':')] : []))
  )
  assert.deepEqual([info.role, info.redis_mode], ['master', 'standalone'])
  for (const name of ['used_memory', 'connected_clients', 'uptime_in_seconds', 'used_cpu_sys']) {
    assert.ok(parseFloat(info[name]) >= 0, name)
  }
  for (const name of ['instantaneous_ops_per_sec', 'instantaneous_input_kbps', 'keyspace_hits']) {
    assert.ok(parseFloat(info[name]) >= 0, name)
  }
  assert.ok(parseInt(info.db0.slice('keys='.length)) >= 1500)
  assert.deepEqual(await ask('config', 'get', 'databases'), ['databases', '16'])
  assert.match(await ask('client', 'list'), /lib-name=ioredis/)
  const reads = (await ask('command')).filter(([, , flags]) => flags.includes('readonly'))
  assert.ok(reads.some(([name]) => name === 'hgetall'))
  assert.ok((await ask('acl', 'cat', 'dangerous')).includes('flushall'))
  assert.match((await ask('acl', 'list'))[0], /^user \S+ on /)
  assert.ok(Array.isArray(await ask('slowlog', 'get', 50)))
}

async function listKeys() {
  const keys = (await scan(['scan'])).filter((key) => key !== 'leader-killed')
  assert.equal(new Set(keys).size, 1506)
  assert.ok((await ask('dbsize')) >= 1506)
  assert.deepEqual(await scan(['scan'], 'TYPE', 'hash'), ['hash'])
  const shown = keys.slice(0, 500)
  const types = await pipeline(shown.map((key) => ['type', key]))
  const times = await pipeline(shown.map((key) => ['ttl', key]))
  const sizes = await pipeline(shown.map((key) => ['memory', 'usage', key, 'samples', '0']))
  assert.ok(types.every((type) => type !== 'none'))
  assert.ok(times.every((time) => time === -1 || time > 0) && sizes.every((size) => size > 0))
}

async function openKeys() {
  const missing = [['type', 'none'], ['ttl', 'none'], ['memory', 'usage', 'none', 'samples', '0']]
  assert.deepEqual(await pipeline(missing), ['none', -2, null])
  for (const [key, length] of Object.entries(LENGTHS)) {
    const [time, count, size] = await pipeline([
      ['ttl', key], [length, key], ['memory', 'usage', key, 'samples', '0']
    ])
    assert.deepEqual([time > 0, count], key === 'text' ? [true, 5000] : [false, 1500], key)
    assert.ok(size > 1500, key)
  }
  assert.equal(await ask('getrange', 'text', '0', '4999'), 'x'.repeat(5000))
  assert.deepEqual(await ask('lrange', 'list', 0, 499), numbers.slice(0, 500).map(String))
  assert.equal(await ask('lindex', 'list', 7), '7')
  assert.equal(Object.keys(pairs(await scan(['hscan', 'hash']))).length, 1500)
  const [first, second] = await ask('httl', 'hash', 'fields', 2, 'field 0', 'field 1')
  assert.ok(first > 0 && second === -1)
  assert.equal(new Set(await scan(['sscan', 'set'])).size, 1500)
  assert.equal(pairs(await scan(['zscan', 'sorted']))[3], '1.5')
  assert.deepEqual(await ask('zrevrange', 'sorted', 0, 0, 'WITHSCORES'), ['1499', '749.5'])
}

async function openStream(round) {
  const group = `group ${round}`
  await ask('xgroup', 'create', 'stream', group, '0')
  await ask('xreadgroup', 'group', group, 'ann', 'streams', 'stream', '>')
  const info = pairs(await ask('xinfo', 'stream', 'stream'))
  assert.deepEqual([info.length, info['last-generated-id']], [2, '1-2'])
  assert.deepEqual([info['first-entry'][0], info['last-entry'][0]], ['1-1', '1-2'])
  const entries = await ask('xrevrange', 'stream', '+', '-', 'COUNT', 500)
  assert.deepEqual(entries, [['1-2', ['number', '2']], ['1-1', ['number', '1']]])
  const groups = (await ask('xinfo', 'groups', 'stream')).map(pairs)
  assert.deepEqual(groups.map(({ name, pending }) => [name, pending]), [[group, 2]])
  const [consumer] = (await ask('xinfo', 'consumers', 'stream', group)).map(pairs)
  assert.deepEqual([consumer.name, consumer.pending], ['ann', 2])
  assert.deepEqual((await ask('xpending', 'stream', group)).slice(0, 3), [2, '1-1', '1-2'])
  const [[id, owner]] = await ask('xpending', 'stream', group, '-', '+', 500, 'ann')
  assert.deepEqual([id, owner], ['1-1', 'ann'])
  assert.equal(await ask('xack', 'stream', group, id), 1)
  await ask('xgroup', 'destroy', 'stream', group)
}

/** Adds, renames and deletes a key, as the user does with the mouse. */
async function edit(round) {
  const [one, other] = [`edited:${round}`, `renamed:${round}`]
  assert.equal(await ask('set', one, 'x', 'EX', HOUR, 'NX'), 'OK')
  assert.equal(await ask('renamenx', one, other), 1)
  assert.deepEqual([await ask('persist', other), await ask('ttl', other)], [1, -1])
  assert.equal(await ask('unlink', other), 1)
}

// The profiler shows the commands of the node to which it is connected.
const profiler = await client.monitor()
const seen = new Set()
profiler.on('monitor', (time, [name]) => seen.add(name.toLowerCase()))

// The test kills the leader after "ready", and sets this key when there is a new one.
let rounds = 0
for (; !(await client.exists('leader-killed')); rounds++) {
  await openDatabase()
  await listKeys()
  await openKeys()
  await openStream(rounds)
  await edit(rounds)
  if (rounds === 1) console.log('ready')
}
// Connections take turns among the nodes.
for (let turn = 0; turn < 3; turn++) {
  const other = new Redis(process.env.REDIS_URL)
  await other.echo('profiled')
  await other.quit()
}
while (!seen.has('echo')) await new Promise((done) => profiler.once('monitor', done))
console.log(`opened the database and keys of all types ${rounds} times; no command failed`)
profiler.disconnect()
await client.quit()
