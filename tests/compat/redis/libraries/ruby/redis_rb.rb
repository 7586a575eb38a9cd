# redis-rb 4, the client of Sidekiq: writes while a node dies.

require "redis"

client = Redis.new(url: ENV.fetch("REDIS_URL"))
$stdout.sync = true

# The test kills a node after "ready", and sets this key when the cluster has recovered.
written, failed, killed = 0, 0, false
until killed
  begin
    client.set("key:#{written}", written)
    puts "ready" if (written += 1) == 100
    killed = client.exists?("leader-killed")
  rescue Redis::BaseError
    failed += 1
  end
end

lost = written.times.reject { |number| client.get("key:#{number}") == number.to_s }
abort "lost writes: #{lost}" unless lost.empty?
puts "kept #{written} writes, #{failed} failed"
