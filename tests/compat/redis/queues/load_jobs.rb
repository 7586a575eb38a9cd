# Jobs of Sidekiq that do nothing. `sidekiq -r ./load_jobs.rb` runs them, and this program sends
# them as Sidekiq's own load test does, 10,000 at a time.

require "sidekiq"

class Nothing
  include Sidekiq::Worker

  def perform(number)
  end
end

if $PROGRAM_NAME == __FILE__
  (0...Integer(ARGV.fetch(0))).each_slice(10_000) do |numbers|
    Sidekiq::Client.push_bulk("class" => Nothing, "args" => numbers.map { |number| [number] })
  end
end
