# Jobs of Sidekiq. `sidekiq -r ./sidekiq_jobs.rb` runs them, and this program sends them.

require "sidekiq"

class Work
  include Sidekiq::Worker

  def perform(number)
    File.write(ENV.fetch("JOBS_DONE"), "#{number} #{Process.pid} #{Time.now.to_f}\n", mode: "a")
  end
end

if $PROGRAM_NAME == __FILE__
  $stdout.sync = true
  (0..).each do |job|
    break if File.exist?(ENV.fetch("JOBS_END"))
    Work.perform_async(job)
    puts job # it is acknowledged
    sleep 0.005
  rescue Redis::BaseError
    raise unless ENV.key?("REDIS_RESTARTS")
  end
end
