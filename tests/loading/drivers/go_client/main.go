// The Go driver of the get-or-load scenarios. tests/loading/driver.py describes its protocol.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"runtime"
	"strings"
	"sync"
	"time"

	"holdfast"
)

type command struct {
	Op, Client, Key, Value, Kind string
	ID, Repeat                   int
	Tags, Keys                   []string
	Released, Error              bool
	Foreground                   *bool
	Inner                        *command
	NotFound                     bool    `json:"not_found"`
	TTL                          *millis `json:"ttl_ms"`
	Stale                        *millis `json:"stale_ms"`
	StaleIfError                 *millis `json:"stale_if_error_ms"`
	LeaseTimeout                 *millis `json:"lease_timeout_ms"`
	Deadline                     *millis `json:"deadline_ms"`
	Block                        millis  `json:"block_ms"`
	Linger                       millis  `json:"linger_ms"`

	// finish delivers the command that ends the call's loader.
	finish chan command
}

type millis int64

func (m millis) duration() time.Duration { return time.Duration(m) * time.Millisecond }

type fields = map[string]any

type loaderError struct{ message string }

func (e *loaderError) Error() string { return e.message }

// newLoaderError returns an error that reports when it is freed.
func newLoaderError(id int) error {
	err := &loaderError{"the loader failed"}
	runtime.AddCleanup(err, func(id int) { emit("freed", id, fields{}) }, id)
	return err
}

var output sync.Mutex

func emit(event string, id int, f fields) {
	output.Lock()
	defer output.Unlock()
	f["event"], f["id"] = event, id
	json.NewEncoder(os.Stdout).Encode(f)
}

func main() {
	clients := map[string]*holdfast.Client{}
	finishes := map[int]chan command{}
	cancels := map[int]context.CancelFunc{}
	emit("ready", 0, fields{})
	for input := json.NewDecoder(os.Stdin); input.More(); {
		c := command{Repeat: 1}
		check(input.Decode(&c))
		if c.Client != "" && clients[c.Client] == nil {
			client, err := holdfast.New(holdfast.Config{Endpoints: os.Args[1:], NearCache: nearCacheOf(c.Client)})
			check(err)
			clients[c.Client] = client
		}
		switch c.Op {
		case "call":
			ctx, cancel := context.WithCancel(context.Background())
			c.finish = make(chan command, 1)
			finishes[c.ID], cancels[c.ID] = c.finish, cancel
			go call(ctx, clients[c.Client], c)
		case "finish":
			if c.Inner != nil {
				c.Inner.finish = make(chan command, 1)
				finishes[c.Inner.ID] = c.Inner.finish
			}
			finishes[c.ID] <- c
		case "cancel":
			cancels[c.ID]()
		case "get":
			go get(clients[c.Client], c)
		case "batch":
			go batch(clients[c.Client], c)
		case "write":
			go write(clients[c.Client], c)
		case "collect":
			runtime.GC()
		}
	}
}

func nearCacheOf(client string) *holdfast.NearCache {
	switch {
	case strings.HasPrefix(client, "near-small"):
		return &holdfast.NearCache{MaxBytes: 65536}
	case strings.HasPrefix(client, "near"):
		return &holdfast.NearCache{}
	}
	return nil
}

func get(client *holdfast.Client, c command) {
	entry, err := client.Get(context.Background(), c.Key)
	result := describe(entry, err)
	clear(entry.Value)
	emit("result", c.ID, result)
}

func batch(client *holdfast.Client, c command) {
	results, err := client.BatchGet(context.Background(), c.Keys)
	if err != nil {
		emit("result", c.ID, fields{"error": err.Error()})
		return
	}
	described := []fields{}
	for _, result := range results {
		described = append(described, describe(result.Entry, result.Err))
		clear(result.Value)
	}
	emit("result", c.ID, fields{"results": described})
}

func call(ctx context.Context, client *holdfast.Client, c command) ([]byte, error) {
	if c.Deadline != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.Deadline.duration())
		defer cancel()
	}
	var options []holdfast.LoadOption
	for _, option := range c.entryOptions() {
		options = append(options, option)
	}
	if c.LeaseTimeout != nil {
		options = append(options, holdfast.LeaseTimeout(c.LeaseTimeout.duration()))
	}
	if c.Foreground != nil && *c.Foreground {
		options = append(options, holdfast.Foreground())
	} else if c.Foreground != nil {
		options = append(options, holdfast.Background())
	}
	load := func(ctx context.Context) (loaded holdfast.Loaded[[]byte], err error) {
		emit("loading", c.ID, fields{})
		time.Sleep(c.Block.duration())
		select {
		case end := <-c.finish:
			if end.Error {
				return loaded, newLoaderError(c.ID)
			}
			loaded = holdfast.Found(bytes.Repeat([]byte(end.Value), end.Repeat), end.entryOptions()...)
			loaded.NotFound = end.NotFound
			if end.Inner != nil {
				loaded.Value, err = call(ctx, client, *end.Inner)
			}
			return loaded, err
		case <-ctx.Done():
			time.Sleep(c.Linger.duration())
			emit("aborted", c.ID, fields{})
			return loaded, ctx.Err()
		}
	}
	var entry holdfast.Entry
	var err error
	if c.Released {
		entry, err = client.GetOrLoad(ctx, c.Key, func(ctx context.Context) ([]byte, error) {
			loaded, err := load(ctx)
			return loaded.Value, err
		}, options...)
	} else {
		entry, err = client.Load(ctx, c.Key, load, options...)
	}
	result, value := describe(entry, err), bytes.Clone(entry.Value)
	clear(entry.Value)
	emit("result", c.ID, result)
	return value, err
}

// write ignores errors, because the scenarios also write during outages.
func write(client *holdfast.Client, c command) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	switch c.Kind {
	case "set":
		client.Set(ctx, c.Key, []byte("written"))
	case "delete":
		client.Delete(ctx, holdfast.Key(c.Key))
	case "invalidate":
		client.Invalidate(ctx, holdfast.Key(c.Key))
	case "tag":
		client.Invalidate(ctx, holdfast.Tag(c.Key))
	case "prefix":
		client.Delete(ctx, holdfast.Prefix(c.Key))
	default:
		log.Fatalf("unknown kind of write %q", c.Kind)
	}
	emit("result", c.ID, fields{"state": "done"})
}

func (c command) entryOptions() []holdfast.EntryOption {
	options := []holdfast.EntryOption{holdfast.Tags(c.Tags...)}
	add := func(value *millis, option func(time.Duration) holdfast.EntryOption) {
		if value != nil {
			options = append(options, option(value.duration()))
		}
	}
	add(c.TTL, holdfast.TTL)
	add(c.Stale, holdfast.StaleWhileRevalidate)
	add(c.StaleIfError, holdfast.StaleIfError)
	return options
}

func describe(entry holdfast.Entry, err error) fields {
	result := describeOutcome(entry, err)
	if result["state"] != nil {
		result["near"] = entry.IsNear
	}
	if entry.IsVerified {
		result["verified_ms"] = entry.VerifiedWithin.Seconds() * 1000
	}
	return result
}

func describeOutcome(entry holdfast.Entry, err error) fields {
	var cause *loaderError
	switch {
	case err == nil:
		state := strings.ToLower(strings.TrimPrefix(entry.State.String(), "STATE_"))
		return fields{"state": state, "value": string(entry.Value[:min(len(entry.Value), 100)]), "size": len(entry.Value)}
	case errors.Is(err, holdfast.ErrNotFound) && entry.State == holdfast.Negative:
		return fields{"state": "not_found"}
	case errors.Is(err, holdfast.ErrNotFound):
		return fields{"state": "miss"}
	case errors.Is(err, holdfast.ErrUpstream) && errors.As(err, &cause):
		return fields{"error": "failing", "cause": "loader"}
	case errors.Is(err, holdfast.ErrUpstream):
		return fields{"error": "failing"}
	case errors.As(err, &cause) && err == cause:
		return fields{"error": "loader"}
	case errors.Is(err, context.Canceled):
		return fields{"error": "cancelled"}
	case errors.Is(err, context.DeadlineExceeded):
		return fields{"error": "deadline"}
	}
	return fields{"error": err.Error()}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
