# Scheduled jobs of Sidekiq. `sidekiq -r ./scheduled_jobs.rb` runs them, and this program schedules
# one for each size in its arguments.

require "sidekiq"

Sidekiq.options[:poll_interval_average] = 0.1
Sidekiq.logger.level = Logger::ERROR
Redis.silence_deprecations = true

class Measure
  include Sidekiq::Worker

  def perform(text)
    Sidekiq.redis { |redis| redis.rpush("measured", text.size) }
  end
end

ARGV.each { |size| Measure.perform_in(0.5, "x" * Integer(size)) } if $PROGRAM_NAME == __FILE__
