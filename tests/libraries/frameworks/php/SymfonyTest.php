<?php

use PHPUnit\Framework\TestCase;
use Psr\Log\AbstractLogger;
use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;
use Symfony\Component\Cache\Adapter\TagAwareAdapter;

final class SymfonyTest extends TestCase
{
    private Redis $redis;

    protected function setUp(): void
    {
        $this->redis = RedisAdapter::createConnection('redis://127.0.0.1:' . PORT);
    }

    public function testGetRunsItsCallbackOnce(): void
    {
        $cache = new RedisAdapter($this->redis, 'symfony', 600);
        $this->assertSame('first', $cache->get('user', fn () => 'first'));
        $this->assertSame('first', $cache->get('user', fn () => 'second'));
        $this->assertGreaterThan(0, $this->redis->ttl('symfony:user'));
        $this->assertTrue($cache->delete('user'));
        $this->assertFalse($cache->hasItem('user'));
    }

    public function testDeferredItemsAreCommitted(): void
    {
        $cache = new RedisAdapter($this->redis, 'symfony');
        $values = ['a' => 1, 'b' => [2]];
        foreach ($values as $key => $value) {
            $cache->saveDeferred($cache->getItem($key)->set($value));
        }
        $this->assertTrue($cache->commit());
        $this->assertSame($values, array_map(fn ($item) => $item->get(), iterator_to_array($cache->getItems(['a', 'b']))));
        $this->assertTrue($cache->deleteItems(['a', 'b']));
        $this->assertFalse($cache->hasItem('b'));
    }

    public function testClearRemovesANamespaceOrEverything(): void
    {
        [$plain, $namespaced] = [new RedisAdapter($this->redis), new RedisAdapter($this->redis, 'app')];
        $plain->get('cleared', fn () => 'value');
        $namespaced->get('cleared', fn () => 'value');
        $this->assertTrue($namespaced->clear());
        $this->assertFalse($namespaced->hasItem('cleared'));
        $this->assertTrue($plain->hasItem('cleared'));
        $this->assertTrue($plain->clear());
        $this->assertFalse($plain->hasItem('cleared'));
    }

    public function testTagAwareAdapterInvalidatesByTag(): void
    {
        $open = fn () => new TagAwareAdapter(new RedisAdapter($this->redis, 'versioned'));
        $cache = $open();
        $this->assertTrue($cache->save($cache->getItem('tagged')->set('value')->tag('users')));
        $this->assertTrue($open()->hasItem('tagged'));
        $this->assertTrue($cache->invalidateTags(['users']));
        $this->assertFalse($open()->hasItem('tagged'));
    }

    public function testRedisTagAwareAdapterNeedsSets(): void
    {
        $logger = new class () extends AbstractLogger {
            public string $text = '';

            public function log($level, $message, array $context = []): void
            {
                $this->text .= "$message\n";
            }
        };
        $cache = new RedisTagAwareAdapter($this->redis, 'sets');
        $cache->setLogger($logger);
        $saved = $cache->save($cache->getItem('tagged')->set('value')->tag('users'));
        $this->assertSame([HAS_SETS, HAS_SETS], [$saved, $cache->invalidateTags(['users'])], $logger->text);
        if (HAS_SETS) {
            $this->assertFalse($cache->hasItem('tagged'));
        } else {
            $this->assertStringContainsString('SADD', $logger->text);
        }
    }
}
