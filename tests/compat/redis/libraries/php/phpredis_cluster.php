<?php
// phpredis as a client of Redis Cluster: a long-lived process writes while the leader dies.

function connect(): RedisCluster
{
    return new RedisCluster(null, explode(',', getenv('REDIS_NODES')), 2, 5);
}

// The test kills the leader after "ready", and sets this key when there is a new one.
[$client, $written, $failed, $killed] = [null, 0, 0, false];
while (!$killed) {
    try {
        $client ??= connect();
        if (!$client->set("key:$written", "KEY:$written", ['ex' => 3600])) {
            throw new RedisClusterException($client->getLastError());
        }
        if (++$written === 100) {
            echo "ready\n";
        }
        $killed = $client->exists('leader-killed');
    } catch (RedisClusterException | RedisException $error) {
        if (++$failed === 300) {
            throw $error;
        }
        // The old client knows only the dead leader. A new one asks the seeds, unless
        // redis.clusters.cache_slots is on.
        $client = null;
        usleep(100_000);
    }
}

for ($number = 0; $number < $written; $number++) {
    if ($client->get("key:$number") !== "KEY:$number") {
        throw new RuntimeException("the write of key:$number is lost");
    }
}
if (!$client->set('after', 'the failover')) {
    throw new RuntimeException($client->getLastError());
}
echo "kept $written writes, $failed failed; phpredis ", phpversion('redis'), "\n";
