# frozen_string_literal: true

# Sidekiq at a full quota. Its worker process also loads this file.

require 'sidekiq'
require 'timeout'

Redis.silence_deprecations = true
Sidekiq.redis = { url: ENV.fetch('REDIS_URL') }
Sidekiq.options[:poll_interval_average] = 0.2
Sidekiq.logger.level = :error
$stdout.sync = true
ATTEMPTS = Hash.new(0)

# Waits for the gate, fails its first attempt, and prints its second.
class Job
  include Sidekiq::Worker
  sidekiq_options retry: 1
  sidekiq_retry_in { 1 }

  def perform(number, _payload)
    print "began\n"
    Timeout.timeout(120) { sleep 0.05 until File.exist?("#{ENV.fetch('RUN_DIRECTORY')}/gate") }
    raise 'planned' if (ATTEMPTS[number] += 1) == 1

    print "done #{number}\n"
  end
end

return if Sidekiq.server?

exec('sidekiq', '-c', '2', '-r', File.expand_path(__FILE__)) if ARGV[0] == 'work'
1000.times do |number|
  Job.perform_async(number, 'x' * 40_000)
rescue Redis::CommandError => e
  raise unless e.message.include?('quota')

  puts number
  break
end
