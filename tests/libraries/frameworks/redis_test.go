// Tests of go-redis.
package frameworks

import (
	"fmt"
	"os"
	"testing"
	"time"

	redis "gopkg.in/redis.v5"
)

func connect(t *testing.T, database int) *redis.Client {
	port := os.Getenv("TEST_PORT")
	if port == "" {
		t.Fatal("TEST_PORT is not set; run this suite through pytest")
	}
	client := redis.NewClient(&redis.Options{Addr: "127.0.0.1:" + port, DB: database})
	t.Cleanup(func() { client.Close() })
	return client
}

func expect(t *testing.T, got, want interface{}) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func TestSetAndGet(t *testing.T) {
	client := connect(t, 0)
	expect(t, client.SetNX("go:user", "Ada", time.Hour).Val(), true)
	expect(t, client.Get("go:user").Val(), "Ada")
	expect(t, client.TTL("go:user").Val() > 0, true)
	expect(t, connect(t, 1).Get("go:user").Err(), redis.Nil)
}

func TestPipelines(t *testing.T) {
	client := connect(t, 0)
	for _, pipeline := range []*redis.Pipeline{client.Pipeline(), client.TxPipeline()} {
		pipeline.Set("go:n", 1, 0)
		count := pipeline.Incr("go:n")
		_, err := pipeline.Exec()
		expect(t, err, nil)
		expect(t, count.Val(), int64(2))
	}
}

func TestWatchDetectsAnotherWriter(t *testing.T) {
	client := connect(t, 0)
	err := client.Watch(func(tx *redis.Tx) error {
		client.Set("go:watched", "other", 0)
		_, err := tx.Pipelined(func(pipeline *redis.Pipeline) error {
			return pipeline.Set("go:watched", "mine", 0).Err()
		})
		return err
	}, "go:watched")
	expect(t, err, redis.TxFailedErr)
	expect(t, client.Get("go:watched").Val(), "other")
}

func TestScanFindsEveryKey(t *testing.T) {
	client := connect(t, 0)
	var pairs []interface{}
	for number := 0; number < 100; number++ {
		pairs = append(pairs, fmt.Sprint("go:scan:", number), "value")
	}
	expect(t, client.MSet(pairs...).Err(), nil)
	found := map[string]bool{}
	keys := client.Scan(0, "go:scan:*", 10).Iterator()
	for keys.Next() {
		found[keys.Val()] = true
	}
	expect(t, keys.Err(), nil)
	expect(t, len(found), 100)
}

func TestScriptIsSentAfterNoscript(t *testing.T) {
	add := redis.NewScript("return redis.call('INCRBY', KEYS[1], ARGV[1]) -- go")
	sum, err := add.Run(connect(t, 0), []string{"go:scripted"}, 2).Result()
	expect(t, err, nil)
	expect(t, sum, int64(2))
}
