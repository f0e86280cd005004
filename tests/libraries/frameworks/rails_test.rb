# Rails' RedisCacheStore, which logs a failure and returns a miss.
require "active_support"
require "active_support/cache"
require "active_support/core_ext/numeric/time"
require "minitest/autorun"
require "redis"

class RailsTest < Minitest::Test
  URL = "redis://127.0.0.1:#{ENV.fetch("TEST_PORT")}".freeze

  def setup
    @errors = []
    @cache = store
  end

  def teardown
    assert_empty @errors
  end

  def test_write_read_and_delete
    assert @cache.write("rails:user", { name: "Ada" }, expires_in: 10.minutes)
    assert_equal({ name: "Ada" }, @cache.read("rails:user"))
    assert_includes 1..600, @cache.redis.ttl("rails:user")
    refute @cache.write("rails:user", "other", unless_exist: true)
    @cache.delete("rails:user")
    refute @cache.exist?("rails:user")
  end

  def test_fetch_runs_its_block_once
    assert_equal [0, 0], Array.new(2) { |call| @cache.fetch("rails:fetched") { call } }
  end

  def test_batches
    @cache.write_multi({ "rails:a" => 1, "rails:b" => 2 })
    assert_equal [1, 2, 3], @cache.fetch_multi("rails:a", "rails:b", "rails:c") { 3 }.values
    assert_equal 3, @cache.delete_multi(%w[rails:a rails:b rails:c])
  end

  def test_read_multi_and_delete_matched_of_1200_keys
    values = Array.new(1200) { |number| ["rails:many:#{number}", number] }.to_h
    @cache.write_multi(values)
    @cache.write("rails:other", "kept")
    assert_equal values, @cache.read_multi(*values.keys)
    @cache.delete_matched("rails:many:*")
    assert_empty @cache.read_multi(*values.keys)
    assert_equal "kept", @cache.read("rails:other")
  end

  def test_concurrent_increment_is_exact
    threads = Array.new(4) do
      Thread.new(store) { |cache| Array.new(25) { cache.increment("rails:visits", 1, expires_in: 10.minutes) } }
    end
    assert_equal (1..100).to_a, threads.flat_map(&:value).sort
    assert_equal 90, @cache.decrement("rails:visits", 10)
    assert_includes 1..600, @cache.redis.ttl("rails:visits")
  end

  def test_clear_with_a_namespace_keeps_other_keys
    namespaced = store(namespace: "app")
    [@cache, namespaced].each { |cache| cache.write("rails:namespaced", "value") }
    namespaced.clear
    assert_nil namespaced.read("rails:namespaced")
    assert_equal "value", @cache.read("rails:namespaced")
  end

  def test_clear_removes_everything
    assert @cache.write("rails:cleared", "value")
    @cache.clear
    assert_nil @cache.read("rails:cleared")
  end

  private

  def store(**options)
    record = ->(method:, exception:, **) { @errors << "#{method}: #{exception.message}" }
    ActiveSupport::Cache.lookup_store(:redis_cache_store, url: URL, error_handler: record, **options)
  end
end
