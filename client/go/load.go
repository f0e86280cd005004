package holdfast

import (
	"context"
	"time"
)

// LoadOption changes a [Client.Load] or [Client.GetOrLoad]. Every [EntryOption] is one.
type LoadOption interface{ applyToLoad(*loader) }

func (o EntryOption) applyToLoad(l *loader) { o(&l.entry) }

type leaseTimeout time.Duration

func (o leaseTimeout) applyToLoad(l *loader) { l.leaseTimeout = time.Duration(o) }

// LeaseTimeout sets how long a load may take before another caller takes over, and a background refresh is cancelled.
// A later result is still stored, unless that caller's is first. The default is 1 minute, and the maximum is 5.
func LeaseTimeout(timeout time.Duration) LoadOption { return leaseTimeout(timeout) }

// loadMode says how a load function relates to its call.
type loadMode int

const (
	// defaultMode is foregroundMode, except that a call may wait past its deadline for a load that others need.
	defaultMode loadMode = iota
	foregroundMode
	backgroundMode
)

func (o loadMode) applyToLoad(l *loader) { l.mode = o }

// Foreground makes the load function always get the call's context, even if the key is then never filled because the
// function is slower than every deadline.
func Foreground() LoadOption { return foregroundMode }

// Background lets the load function outlive the call, so it must not use a request's database transaction. A value that
// is due or [Stale] is returned at once, and refreshed behind the call.
//
// The function's context has the values of the call's but not its deadline, and is cancelled when no caller waits any more.
func Background() LoadOption { return backgroundMode }

// Loaded is the result of a load function. [Found] and [NotFound] create one.
type Loaded[T any] struct {
	Value T
	// NotFound means that the source has no value for the key.
	NotFound bool
	// Options replace those of the call, except that [Tags] are added. With a [TTL] of zero or less, the result goes to
	// the callers, and the cache is left without a value.
	Options []EntryOption
}

// Found returns a loaded value, with the options that depend on it, such as a token's [TTL] or a report's [Tags].
func Found[T any](value T, options ...EntryOption) Loaded[T] {
	return Loaded[T]{Value: value, Options: options}
}

// NotFound returns the result for a key that the source does not have. It is cached for the [TTL] given here, or else
// for the policy's negative_ttl.
func NotFound[T any](options ...EntryOption) Loaded[T] {
	return Loaded[T]{NotFound: true, Options: options}
}

// Load returns the key's entry, and calls load if it is missing or due for a refresh. A lease lets one client in the
// cluster load at a time, and the callers of a client and its sessions share that load.
//
//   - A value that is due or [Stale] is refreshed by one caller, and the others get it meanwhile. Unless the options or
//     the policy set a window, a value is Stale for 10 seconds after the call's TTL, but not after an invalidation or a
//     TTL that load returned.
//   - After that it is [StaleOnError], by default for 30 days. It is returned if load fails or exceeds the deadline,
//     another caller's load has run for the policy's hard_timeout, or no lease can be granted.
//   - Without a value, the callers wait. If load fails, they get its error. Until the key's backoff has passed, later
//     callers get [ErrUpstream], which wraps that error in the client that ran load.
//   - A [NotFound] result gives [ErrNotFound] and the state [Negative]. An error from load is always a failure.
//   - If the cluster is unavailable, or has not responded by half of the context's deadline, load runs without a lease.
//     A value that was not stored has version 0.
//   - A result that the cluster refuses, such as one that is too large, goes to the callers and removes the old value.
//
// load runs at most once, on its own goroutine. Without [Background], it gets ctx, and the call returns only after load
// has, so it can use a request's database transaction. A panic is repeated in the call that passed load, if it still waits.
//
// When a caller gives up, the load may be hanging, so the newest waiting caller runs its own function, with its own
// context. The first result is stored. The error of a function whose caller has given up reaches no other caller. If the
// first load had run for a second, the next one is not cancelled while other callers wait, so that a function that is
// slower than every deadline still fills the key. Its call then returns late. [Foreground] prevents that.
//
// A call with the context of a running load function is in [Foreground] mode. If it still returns a stale value, that
// function's result is stored and returned as [Stale]. If it asks for the key that is being loaded, its function runs
// directly, and nothing is stored.
//
// The client's timeout applies to each request, and not to load or to the wait for another caller.
func (c *Client) Load(
	ctx context.Context, key string, load func(context.Context) (Loaded[[]byte], error), options ...LoadOption,
) (Entry, error) {
	if load == nil {
		return Entry{}, invalid("Load needs a load function")
	}
	if hit := (Result{}); c.loadNear(ctx, key, true, &hit) {
		return hit.Entry, hit.Err
	}
	return getOrLoad(ctx, &loader{client: c, key: key, load: load, acceptsNotFound: true}, options)
}

// GetOrLoad is [Client.Load] for a function that returns only a value. It treats a cached "not found" as missing.
func (c *Client) GetOrLoad(
	ctx context.Context, key string, load func(context.Context) ([]byte, error), options ...LoadOption,
) (Entry, error) {
	if load == nil {
		return Entry{}, invalid("GetOrLoad needs a load function")
	}
	if hit := (Result{}); c.loadNear(ctx, key, false, &hit) {
		return hit.Entry, nil
	}
	loadValue := func(ctx context.Context) (Loaded[[]byte], error) {
		value, err := load(ctx)
		return Found(value), err
	}
	return getOrLoad(ctx, &loader{client: c, key: key, load: loadValue}, options)
}
