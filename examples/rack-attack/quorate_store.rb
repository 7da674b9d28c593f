# frozen_string_literal: true

require 'digest'
require 'json'
require 'net/http'
require 'openssl'
require 'securerandom'

# A store for rack-attack that counts in Quorate, through the HTTP API.
class QuorateStore
  # Quorate refused a call, as for a wrong token. This never fails open.
  class Refused < StandardError; end
  # The cluster gave no count in time.
  class Unavailable < StandardError; end

  # rack-attack compares the count with its limit, so the cluster only counts.
  NO_LIMIT = 1_000_000_000_000
  MAX_KEY_BYTES = 1024
  RETRY_PAUSE = 0.05
  PROBE_INTERVAL = 1.0

  # The timeout covers all attempts of a call, and should be longer than an election.
  def initialize(url, token: nil, policy: 'counters', fail_open: false, timeout: 3.0)
    @uri = URI(url)
    @headers = token ? { 'Authorization' => "Bearer #{token}" } : {}
    @policy = policy
    @fail_open = fail_open
    @timeout = timeout
    @lock = Mutex.new
    @idle = []
    @next_probe = nil
  end

  def increment(key, amount, expires_in:)
    members = { key:, cost: amount, limit: NO_LIMIT, window_ms: (expires_in * 1000).to_i }
    answer = call('check', members.merge(request_id: SecureRandom.uuid, request_ttl_ms: 60_000))
    return 0 unless answer

    # Only an operator's override denies.
    answer['allowed'] ? answer.fetch('used', 1) : NO_LIMIT
  end

  def read(key)
    answer = call('peek', { key:, cost: 0 })
    answer['used'] if answer && answer.fetch('used', 0) != 0
  end

  # rack-attack writes only bans, and asks only whether they exist.
  def write(key, _value, expires_in:)
    increment(key, 1, expires_in:)
  end

  def delete(key)
    call('reset', { key: })
  end

  private

  def call(route, members)
    raise Unavailable, 'Quorate has an outage' unless may_call?

    repeat(route, members.merge(policy: @policy, key: bounded(members[:key].to_s))).tap { @next_probe = nil }
  rescue Unavailable
    raise unless @fail_open
  end

  # During an outage, one call at a time finds out whether it has ended.
  def may_call?
    @lock.synchronize do
      probe = @next_probe
      next true unless probe

      @next_probe = now + @timeout + PROBE_INTERVAL if now >= probe
    end
  end

  # Repeats a call with the same request ID, so that it is counted once.
  def repeat(route, body)
    deadline = now + @timeout
    while (left = deadline - now).positive?
      answer = attempt(route, body, left)
      return answer if answer

      body = body.merge(retry: true) if body.key?(:request_id)
      sleep RETRY_PAUSE
    end
    @next_probe = now + PROBE_INTERVAL
    raise Unavailable, "Quorate gave no count within #{@timeout} s"
  end

  def attempt(route, body, timeout)
    response = post(route, body, timeout)
    return if %w[502 503 504].include?(response.code)
    raise Refused, "Quorate answered #{response.code}: #{response.body}" unless %w[200 429].include?(response.code)

    answer = JSON.parse(response.body)
    # A fallback's answer has no count.
    answer if answer.fetch('decided_by', 'cluster') == 'cluster' || !answer['degraded']
  rescue IOError, SocketError, SystemCallError, Timeout::Error
    nil
  end

  def post(route, body, timeout)
    http = @lock.synchronize { @idle.pop } || connect(timeout)
    http.open_timeout = http.read_timeout = http.write_timeout = timeout
    response = http.post("/v1/#{route}", body.to_json, @headers.merge('Content-Type' => 'application/json'))
    @lock.synchronize { @idle.push(http) }
    response
  end

  def connect(timeout)
    http = Net::HTTP.new(@uri.hostname, @uri.port)
    http.use_ssl = @uri.scheme == 'https'
    http.open_timeout = timeout
    http.start
  end

  def bounded(key)
    text = key.dup.force_encoding(Encoding::UTF_8)
    text.valid_encoding? && text.bytesize <= MAX_KEY_BYTES ? text : Digest::SHA256.hexdigest(text)
  end

  def now
    Process.clock_gettime(Process::CLOCK_MONOTONIC)
  end
end
