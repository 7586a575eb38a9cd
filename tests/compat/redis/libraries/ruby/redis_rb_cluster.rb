# redis-rb 4 as a client of Redis Cluster: one client writes while the leader dies.

require "redis"

client = Redis.new(cluster: ENV.fetch("REDIS_NODES").split(",").map { |node| "redis://#{node}" })
$stdout.sync = true

# The test kills the leader after "ready", and sets this key when there is a new one.
written, failed, killed = [], 0, false
until killed
  key = "key:#{written.size}"
  begin
    client.set(key, key.upcase, ex: 3600)
    written << key
    puts "ready" if written.size == 100
    killed = client.exists?("leader-killed")
  rescue Redis::BaseError
    raise if (failed += 1) == 300

    sleep 0.1
  end
end

lost = written.reject { |key| client.get(key) == key.upcase }
abort "lost writes: #{lost}" unless lost.empty?
client.set("after", "the failover")
puts "kept #{written.size} writes, #{failed} failed; redis-rb #{Redis::VERSION}"
