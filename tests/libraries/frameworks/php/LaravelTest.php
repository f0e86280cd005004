<?php

use Illuminate\Cache\RateLimiter;
use Illuminate\Cache\RedisStore;
use Illuminate\Cache\Repository;
use Illuminate\Container\Container;
use Illuminate\Redis\RedisManager;
use PHPUnit\Framework\TestCase;

final class LaravelTest extends TestCase
{
    private RedisManager $redis;
    private Repository $cache;

    // As in a new application: the cache is in database 1, and its locks are in database 0.
    protected function setUp(): void
    {
        $server = ['host' => '127.0.0.1', 'port' => PORT];
        $this->redis = new RedisManager(new Container(), 'phpredis', [
            'options' => ['prefix' => 'laravel_database_'],
            'default' => $server + ['database' => 0],
            'cache' => $server + ['database' => 1],
        ]);
        $store = new RedisStore($this->redis, 'laravel_cache', 'cache');
        $this->cache = new Repository($store->setLockConnection('default'));
    }

    public function testPutRememberAndForget(): void
    {
        $this->assertTrue($this->cache->put('user', ['name' => 'Ada'], 600));
        $this->assertSame(['name' => 'Ada'], $this->cache->remember('user', 600, fn () => 'other'));
        $this->assertTrue($this->cache->forget('user'));
        $this->assertNull($this->cache->get('user'));
    }

    public function testPutManyStoresEveryValue(): void
    {
        $this->assertTrue($this->cache->putMany(['a' => 'one', 'b' => 'two'], 600));
        $this->assertSame(['a' => 'one', 'missing' => null, 'b' => 'two'], $this->cache->many(['a', 'missing', 'b']));
    }

    public function testCounters(): void
    {
        $this->assertSame(5, $this->cache->increment('visits', 5));
        $this->assertSame(4, $this->cache->decrement('visits'));
    }

    public function testAddKeepsTheFirstValue(): void
    {
        $this->assertTrue($this->cache->add('added', 'first', 600));
        $this->assertFalse($this->cache->add('added', 'second', 600));
        $this->assertSame('first', $this->cache->get('added'));
    }

    public function testOnlyTheOwnerReleasesALock(): void
    {
        [$owner, $other] = [$this->cache->lock('job', 600), $this->cache->lock('job', 600)];
        $this->assertTrue($owner->get());
        $this->assertFalse($other->release());
        $this->assertFalse($other->get());
        $this->assertTrue($owner->release());
        $this->assertTrue($other->get());
    }

    public function testRateLimiterAllowsFiveOfFifty(): void
    {
        $limiter = new RateLimiter($this->cache);
        $attempts = array_map(fn () => $limiter->attempt('login', 5, fn () => true, 600), range(1, 50));
        $this->assertCount(5, array_filter($attempts));
        $this->assertGreaterThan(0, $limiter->availableIn('login'));
        $limiter->clear('login');
        $this->assertSame(5, $limiter->remaining('login', 5));
    }

    public function testCacheIsNotInDatabaseZero(): void
    {
        $this->cache->forever('placed', 'value');
        $this->assertSame(1, $this->redis->connection('cache')->exists('laravel_cache:placed'));
        $this->assertSame(0, $this->redis->connection('default')->exists('laravel_cache:placed'));
    }

    public function testFlushEmptiesOnlyTheCache(): void
    {
        $this->redis->connection('default')->set('session', 'kept');
        $this->cache->forever('flushed', 'value');
        $this->assertTrue($this->cache->flush());
        $this->assertNull($this->cache->get('flushed'));
        $this->assertSame('kept', $this->redis->connection('default')->get('session'));
    }

    public function testTagsNeedSets(): void
    {
        if (!HAS_SETS) {
            $this->expectException(RedisException::class);
            $this->expectExceptionMessage('SADD');
        }
        $this->cache->tags('users')->put('tagged', 'value', 600);
        $this->cache->tags('users')->flush();
        $this->assertNull($this->cache->tags('users')->get('tagged'));
    }

    // phpredis reads only the first byte of an error reply to SSCAN, which can shift every later reply by one.
    public function testFailedTagFlushNeverYieldsAnotherKeysValue(): void
    {
        $keys = ['one', 'two', 'three', 'four'];
        $this->cache->putMany(array_combine($keys, $keys));
        $attempt = function (callable $call) {
            try {
                return $call();
            } catch (RedisException) {
                return null;
            }
        };
        $attempt(fn () => $this->cache->tags('users')->flush());
        $values = array_map(fn ($key) => $attempt(fn () => $this->cache->get($key)), $keys);
        $this->assertContains($values[0], ['one', null]);
        $this->assertSame(['two', 'three', 'four'], array_slice($values, 1));
    }
}
