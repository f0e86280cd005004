// The Go application of the benchmark; see ../../compare/parts/libraries/application.py.
package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"

	"holdfast"
)

const ttl = time.Hour

type options struct {
	IsHoldfast bool `json:"is_holdfast"`
	IsNear     bool `json:"is_near"`
	Addresses  []string
	CA, Token  string
}

type command struct {
	Op                     string
	Keys                   []string
	ValueBytes             int `json:"value_bytes"`
	Calls, Callers, Stride int
}

// operation takes a key and all keys, and returns the length of a value.
type operation func(key string, keys []string) (int, error)

var (
	ctx     = context.Background()
	value   = make([]byte, 256)
	newKeys atomic.Int64
)

func main() {
	var o options
	check(json.Unmarshal([]byte(os.Args[1]), &o))
	rand.Read(value)
	connect := connectRedis
	if o.IsHoldfast {
		connect = connectHoldfast
	}
	name, operations := connect(o)
	commands, replies := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	check(replies.Encode(name))
	for c := (command{}); commands.Decode(&c) == nil; {
		check(replies.Encode(run(operations[c.Op], c)))
	}
}

func connectHoldfast(o options) (string, map[string]operation) {
	config := holdfast.Config{Endpoints: o.Addresses, TLS: tlsConfig(o), AuthToken: o.Token}
	if o.IsNear {
		config.NearCache = &holdfast.NearCache{}
	}
	client, err := holdfast.New(config)
	check(err)
	load := func(key string, loaded []byte) (int, error) {
		loader := func(context.Context) ([]byte, error) { return loaded, nil }
		entry, err := client.GetOrLoad(ctx, key, loader, holdfast.TTL(ttl))
		return len(entry.Value), err
	}
	return "Holdfast", map[string]operation{
		"get": func(key string, _ []string) (int, error) {
			entry, err := client.Get(ctx, key)
			return len(entry.Value), err
		},
		"batch": func(_ string, keys []string) (int, error) {
			results, err := client.BatchGet(ctx, keys)
			total := 0
			for i := range results {
				total += len(results[i].Value)
			}
			return total / len(keys), err
		},
		"load-hit":  func(key string, _ []string) (int, error) { return load(key, nil) },
		"load-miss": func(string, []string) (int, error) { return load(newKey(), value) },
		"set": func(key string, _ []string) (int, error) {
			_, err := client.Set(ctx, key, value, holdfast.TTL(ttl))
			return len(value), err
		},
	}
}

func connectRedis(o options) (string, map[string]operation) {
	client := redis.NewClient(&redis.Options{Addr: o.Addresses[0], TLSConfig: tlsConfig(o)})
	get := func(key string, _ []string) (int, error) {
		found, err := client.Get(ctx, key).Bytes()
		return len(found), err
	}
	set := func(key string, _ []string) (int, error) { return len(value), client.Set(ctx, key, value, ttl).Err() }
	return "go-redis " + redis.Version(), map[string]operation{
		"get": get,
		"batch": func(_ string, keys []string) (int, error) {
			values, err := client.MGet(ctx, keys...).Result()
			total := 0
			for _, found := range values {
				text, _ := found.(string)
				total += len(text)
			}
			return total / len(keys), err
		},
		"load-hit": get,
		"load-miss": func(string, []string) (int, error) {
			key := newKey()
			length, err := get(key, nil)
			if errors.Is(err, redis.Nil) {
				return set(key, nil)
			}
			return length, err
		},
		"set": set,
	}
}

// run returns the seconds of the timed calls.
func run(operate operation, c command) []float64 {
	seconds := make([]float64, (c.Calls+c.Stride-1)/c.Stride)
	var callers sync.WaitGroup
	callers.Add(c.Callers)
	for first := range c.Callers {
		go func() {
			defer callers.Done()
			for call := first; call < c.Calls; call += c.Callers {
				var started time.Time
				isTimed := call%c.Stride == 0
				if isTimed {
					started = time.Now()
				}
				if length, err := operate(c.Keys[call%len(c.Keys)], c.Keys); err != nil || length != c.ValueBytes {
					log.Fatalf("wrong result of %s: %d bytes, error %v", c.Op, length, err)
				}
				if isTimed {
					seconds[call/c.Stride] = time.Since(started).Seconds()
				}
			}
		}()
	}
	callers.Wait()
	return seconds
}

func tlsConfig(o options) *tls.Config {
	if o.CA == "" {
		return nil
	}
	pem, err := os.ReadFile(o.CA)
	check(err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	return &tls.Config{RootCAs: roots}
}

func newKey() string {
	return fmt.Sprintf("new/%d/%d", os.Getpid(), newKeys.Add(1))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
