# frozen_string_literal: true

require 'minitest/autorun'
require 'rack'
require 'rack/attack'
require_relative 'quorate_store'

# Loses answers after the cluster has executed their calls.
class LossyStore < QuorateStore
  attr_accessor :losses
  attr_reader :routes

  def post(route, body, timeout)
    (@routes ||= []) << route
    super.tap { raise EOFError if (self.losses -= 1) >= 0 }
  end
end

# Runs under examples/test, which starts the cluster.
class QuorateStoreTest < Minitest::Test
  CENTURY = 100 * 365 * 86_400
  APP = Rack::MockRequest.new(Rack::Attack.new(->(_) { [200, {}, []] }))

  def store(losses: 0, token: ENV.fetch('QUORATE_TOKEN'), timeout: 60.0, **options)
    LossyStore.new(ENV.fetch('QUORATE_URL'), token:, timeout:, **options).tap { |it| it.losses = losses }
  end

  def teardown
    Rack::Attack.clear_configuration
  end

  def test_throttle_admits_the_limit_and_counts_lost_answers_once
    Rack::Attack.cache.store = store(losses: 2)
    Rack::Attack.throttle('path', limit: 3, period: 86_400, &:path)
    Time.stub(:now, Time.at(CENTURY)) do
      assert_equal([200, 200, 200, 429], Array.new(4) { APP.get('/a').status })
      assert_equal 200, APP.get('/b').status
    end
  end

  def block(key)
    store.send(:call, 'block', { policy: 'counters', key:, duration_ms: 600_000 })
  end

  def test_cluster_denies_what_the_throttle_denies_and_every_request_counts
    Rack::Attack.throttle('seen', limit: 2, period: 600, &:path)
    counting = store
    assert_equal([1, 2, 3, 4], Array.new(4) { counting.increment('rack::attack:7:seen:/', 1, expires_in: 600) })
    assert_equal %w[batch batch batch adjust batch adjust], counting.routes
  end

  def test_block_outlasts_periods
    Rack::Attack.cache.store = store
    Rack::Attack.throttle('by:path', limit: ->(_) { 3 }, period: 60, &:path)
    block('rack::attack:by:path:/blocked')
    [CENTURY, CENTURY + 60].each do |now|
      Time.stub(:now, Time.at(now)) { assert_equal([429, 200], %w[/blocked /free].map { |path| APP.get(path).status }) }
    end
  end

  def test_block_is_a_ban
    Rack::Attack.cache.store = store
    block('rack::attack:fail2ban:ban:bob')
    assert Rack::Attack::Fail2Ban.banned?('bob')
  end

  def test_ban_holds_until_it_is_reset
    Rack::Attack.cache.store = store
    options = { maxretry: 2, findtime: 86_400, bantime: 600 }
    Time.stub(:now, Time.at(CENTURY)) do
      assert_equal([false, false, true], Array.new(3) { Rack::Attack::Allow2Ban.filter('ann', options) { true } })
      Rack::Attack::Allow2Ban.reset('ann', options)
      refute Rack::Attack::Allow2Ban.banned?('ann')
    end
  end

  def test_any_key_counts_while_its_expiry_shrinks
    ['é', "\xFE".b, "\xFF".b, 'x' * 2000].each do |key|
      assert_equal([1, 2], [600, 599].map { |expires_in| store.increment(key, 1, expires_in:) })
    end
  end

  def test_refused_token_never_fails_open
    assert_raises(QuorateStore::Refused) { store(token: 'wrong', fail_open: true).read('a') }
  end

  def test_known_outage_makes_no_calls_until_the_probe
    down = store(losses: 1000, timeout: 0.2, fail_open: true)
    assert_equal 0, down.increment('down', 1, expires_in: 600)
    down.losses = 0
    down.stub(:now, 0.0) { assert_equal 0, down.increment('up', 1, expires_in: 600) }
    down.stub(:now, 1e9) { assert_equal([1, 2], Array.new(2) { down.increment('up', 1, expires_in: 600) }) }
  end

  def test_outage_raises_by_default
    assert_raises(QuorateStore::Unavailable) { store(losses: 1000, timeout: 0.2).read('a') }
  end
end
