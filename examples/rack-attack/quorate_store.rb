# frozen_string_literal: true

require 'digest'
require 'json'
require 'net/http'
require 'openssl'
require 'securerandom'

# The store's HTTP calls, with retries and a circuit breaker.
class QuorateCalls
  RETRY_PAUSE = 0.05
  PROBE_INTERVAL = 1.0

  def initialize(url, token, fail_open, timeout)
    @uri = URI(url)
    @headers = token ? { 'Authorization' => "Bearer #{token}" } : {}
    @fail_open = fail_open
    @timeout = timeout
    @lock = Mutex.new
    @idle = []
    @next_probe = nil
  end

  private

  def call(route, members)
    raise QuorateStore::Unavailable, 'Quorate has an outage' unless may_call?

    repeat(route, members).tap { @next_probe = nil }
  rescue QuorateStore::Unavailable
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

      body = retried(body)
      sleep RETRY_PAUSE
    end
    @next_probe = now + PROBE_INTERVAL
    raise QuorateStore::Unavailable, "Quorate gave no count within #{@timeout} s"
  end

  def retried(body)
    calls = body[:calls]
    return { calls: calls.map { |one| one.transform_values { |inner| retried(inner) } } } if calls

    body.key?(:request_id) ? body.merge(retry: true) : body
  end

  def attempt(route, body, timeout)
    response = post(route, body, timeout)
    answer = accepted(response.code, response.body)
    return unless answer

    answer if answer.fetch('results', []).all? { |one| accepted(one['status'].to_s, one['body'].to_json) }
  rescue IOError, SocketError, SystemCallError, Timeout::Error
    nil
  end

  def accepted(status, text)
    return if %w[502 503 504].include?(status)
    raise QuorateStore::Refused, "Quorate answered #{status}: #{text}" unless %w[200 429].include?(status)

    answer = JSON.parse(text)
    # A fallback's answer has no count.
    answer if answer.fetch('decided_by', 'cluster') == 'cluster' || !answer['degraded']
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

  def now
    Process.clock_gettime(Process::CLOCK_MONOTONIC)
  end
end

# A store for rack-attack that counts in Quorate, through the HTTP API.
class QuorateStore < QuorateCalls
  # Quorate refused a call, as for a wrong token. This never fails open.
  class Refused < StandardError; end
  # The cluster gave no count in time.
  class Unavailable < StandardError; end

  # Stands in for a limit that the store cannot know, and is the count of a blocked key.
  NO_LIMIT = 1_000_000_000_000
  MAX_KEY_BYTES = 1024

  # The timeout covers all attempts of a call, and should be longer than an election.
  def initialize(url, token: nil, policy: 'counters', fail_open: false, timeout: 3.0)
    super(url, token, fail_open, timeout)
    @policy = policy
  end

  # The check has the throttle's limit, so that the cluster sees denials.
  def increment(key, amount, expires_in:)
    lasting_key, limit = throttle_of(key)
    counter = named(key).merge(window_ms: (expires_in * 1000).to_i)
    answers = check(once(counter.merge(cost: amount, limit:)), lasting_key)
    return 0 unless answers
    return NO_LIMIT if answers.any? { |answer| locked_out?(answer, limit) }

    overridden(total(answers.first, counter, amount), answers, limit)
  end

  def read(key)
    answer = call('peek', named(key).merge(cost: 0))
    return unless answer
    return NO_LIMIT if locked_out?(answer, NO_LIMIT)

    answer['used'] if answer.fetch('used', 0) != 0
  end

  # rack-attack writes only bans, and asks only whether they exist.
  def write(key, _value, expires_in:)
    increment(key, 1, expires_in:)
  end

  def delete(key)
    call('reset', named(key))
  end

  private

  # Returns a throttle's key without its period, and its limit.
  def throttle_of(key)
    return [nil, NO_LIMIT] unless defined?(Rack::Attack)

    prefix = "#{Rack::Attack.cache.prefix}:".b
    rest = key.to_s.b.delete_prefix(prefix)[/\A\d+:(.*)/m, 1]
    limit = rest && limit_of(rest)
    limit ? ["#{prefix}#{rest}", limit] : [nil, NO_LIMIT]
  end

  def limit_of(key)
    throttles = Rack::Attack.throttles
    name = throttles.keys.select { |one| key.start_with?("#{one}:".b) }.max_by(&:size)
    return unless name

    limit = throttles[name].limit
    limit.is_a?(Integer) ? limit.clamp(0, NO_LIMIT) : NO_LIMIT
  end

  # Each period has its own key, so the same request reads lasting blocks and overrides from the key without a period.
  def check(hit, lasting_key)
    return call('check', hit)&.then { |answer| [answer] } unless lasting_key

    peek = named(lasting_key).merge(cost: 0, limit: hit[:limit])
    begin
      batch = call('batch', { calls: [{ check: hit }, { peek: }] })
      batch && batch['results'].map { |result| result['body'] }
    rescue Refused
      # A proxy may refuse batches. Any other refusal is raised again.
      check(hit, nil)
    end
  end

  # rack-attack also counts the requests that exceed a limit. With `fail_open`, an uncounted denial stands.
  def total(answer, counter, amount)
    used = answer.fetch('used', 1)
    return used if answer['limits'].all? { |one| one['allowed'] }

    call('adjust', once(counter.merge(units: amount)))&.fetch('used', nil) || (used + amount)
  end

  # Returns whether an operator has blocked or banned the key.
  def locked_out?(answer, limit)
    one = answer['limits'].first
    return false if one.nil? || one['shadow'] || one['remaining'] != 0

    one['used'] < one['limit'] || (one['limit'].zero? && limit.positive?)
  end

  # rack-attack compares the count with its own limit, so an override has to change the count.
  def overridden(count, answers, limit)
    limits = answers.map { |answer| answer['limits'].first }
    return 1 unless limits.all?

    override = limits.find { |one| one['limit'] != limit && !one['shadow'] }
    return count unless override

    count > override['limit'] ? NO_LIMIT : [count, limit].min
  end

  def once(members)
    members.merge(request_id: SecureRandom.uuid, request_ttl_ms: 60_000)
  end

  def named(key)
    { policy: @policy, key: bounded(key.to_s) }
  end

  def bounded(key)
    text = key.dup.force_encoding(Encoding::UTF_8)
    text.valid_encoding? && text.bytesize <= MAX_KEY_BYTES ? text : Digest::SHA256.hexdigest(text)
  end
end
