# frozen_string_literal: true

# Sidekiq with its own worker process, which also loads this file.

require 'sidekiq'
require 'sidekiq/api'
require 'timeout'

Redis.silence_deprecations = true
Sidekiq.redis = { url: ENV.fetch('REDIS_URL') }
Sidekiq.options[:poll_interval_average] = 0.2

# Records its result in a list.
class Square
  include Sidekiq::Worker

  def perform(number)
    Sidekiq.redis { |redis| redis.rpush('squares', number * number) }
  end
end

def wait_for
  Timeout.timeout(60) { sleep 0.1 until yield }
end

def expect(expected, actual)
  raise "expected #{expected}, got #{actual}" unless expected == actual
end

def squares
  Sidekiq.redis { |redis| redis.lrange('squares', 0, -1) }.map(&:to_i).sort
end

return if Sidekiq.server?

Sidekiq::Client.push_bulk('class' => Square, 'args' => (0...18).map { |number| [number] })
expect 18, Sidekiq::Queue.new.size
Square.perform_in(1, 18)
Square.set(retry: 0).perform_async(nil)
worker = spawn(*%w[sidekiq -c 3 -q urgent -q default -r], File.expand_path(__FILE__), out: :err)
begin
  wait_for { Sidekiq::ProcessSet.new.size == 1 }
  Square.set(queue: 'urgent').perform_async(19)
  wait_for { squares.size >= 20 && Sidekiq::DeadSet.new.size == 1 }
ensure
  Process.kill('TERM', worker)
  Process.wait(worker)
end
expect (0...20).map { |number| number * number }, squares
stats = Sidekiq::Stats.new
expect [21, 1, 0, 0], [stats.processed, stats.failed, stats.enqueued, stats.scheduled_size]
puts "#{Sidekiq::VERSION}: two queues, scheduled jobs, dead jobs, heartbeats, statistics"
