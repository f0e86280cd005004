<?php

use PHPUnit\Framework\TestCase;

// The session handler of phpredis. Each request is a process with its own connection.
final class SessionTest extends TestCase
{
    private const REQUEST = 'session_id($argv[1]); session_start(); echo $_SESSION["visits"] = ($_SESSION["visits"] ?? 0) + 1;';

    /**
     * @testWith [false]
     *           [true]
     */
    public function testEachRequestSeesTheLastOne(bool $locking): void
    {
        $id = 'sequential' . (int) $locking;
        foreach (range(1, 20) as $visit) {
            $this->assertSame("$visit", $this->finish($this->start($id, ['redis.session.locking_enabled' => (int) $locking])));
        }
        $redis = new Redis();
        $redis->connect('127.0.0.1', PORT);
        $this->assertGreaterThan(0, $redis->ttl("PHPREDIS_SESSION:$id"));
        $this->assertSame(0, $redis->exists("PHPREDIS_SESSION:{$id}_LOCK"));
    }

    public function testLockingSerializesConcurrentRequests(): void
    {
        // By default a request gives up on the lock after a fraction of a second, with Redis too.
        $settings = ['redis.session.locking_enabled' => 1, 'redis.session.lock_retries' => 3000, 'redis.session.lock_wait_time' => 10000];
        $requests = array_map(fn () => $this->start('concurrent', $settings), range(1, 8));
        $this->assertEqualsCanonicalizing(range(1, 8), array_map($this->finish(...), $requests));
    }

    private function start(string $id, array $settings): array
    {
        $settings += ['session.save_handler' => 'redis', 'session.save_path' => '"tcp://127.0.0.1:' . PORT . '"', 'display_errors' => 1];
        $options = array_map(fn ($name, $value) => "-d$name=$value", array_keys($settings), $settings);
        $process = proc_open([PHP_BINARY, ...$options, '-r', self::REQUEST, $id], [1 => ['pipe', 'w']], $pipes);
        return [$process, $pipes[1]];
    }

    // Returns the request's output, which includes any warning.
    private function finish(array $request): string
    {
        [$process, $pipe] = $request;
        $output = stream_get_contents($pipe);
        $this->assertSame(0, proc_close($process), $output);
        return $output;
    }
}
