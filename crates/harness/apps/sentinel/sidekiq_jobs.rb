# frozen_string_literal: true

# A producer of Sidekiq, and its worker process, which also loads this file. It sends the Sentinels
# a password that is not a token.

require 'io/wait'
require 'sidekiq'

$stdout.sync = true
Redis.silence_deprecations = true
sentinels = ENV.fetch('SENTINELS').split(',').map do |address|
  host, port = address.split(':')
  { host:, port: Integer(port), password: 'of-the-old-sentinel' }
end
ca_file = ENV.fetch('REDIS_CA', nil)
Sidekiq.logger = Sidekiq::Logger.new($stderr, level: :warn)
Sidekiq.redis = {
  url: "#{ca_file ? 'rediss' : 'redis'}://mymaster", sentinels:, ssl_params: { ca_file: },
  password: ENV.fetch('REDIS_PASSWORD', nil), size: 5,
  network_timeout: Integer(ENV.fetch('TIMEOUT_SECONDS', '2'))
}

# Waits while the harness holds the workers back, and prints its number.
class Job
  include Sidekiq::Worker

  # @param number [Integer]
  def perform(number)
    sleep 0.02 while File.exist?("#{ENV.fetch('RUN_DIRECTORY')}/hold")
    $stdout.write("completed #{number}\n")
  end
end

# Prints `gave up` when the client stops waiting for a pop.
module AbandonedPops
  # @param commands [Array<Array>]
  def process(commands)
    super
  rescue Redis::TimeoutError
    $stdout.write("gave up\n") if commands.dig(0, 0) == :brpop
    raise
  end
end
Redis::Client.prepend(AbandonedPops)

return if Sidekiq.server?

worker = spawn('sidekiq', '-c', ENV.fetch('WORKERS', '1'), '-r', File.expand_path(__FILE__))
(0..).each do |number|
  break if $stdin.wait_readable(Integer(ARGV[0]) / 1000.0)

  Job.perform_async(number)
  $stdout.write("acknowledged #{number}\n")
rescue Redis::BaseError, OpenSSL::SSL::SSLError, SystemCallError => e
  warn "producer: #{e}"
end
$stdout.write("stopped\n")
Process.wait(worker)
