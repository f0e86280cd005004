package holdfast

import (
	"context"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	pb "holdfast/v1"
)

// maxHandovers is how often a flight sees the lease pass on without a value before it loads without one.
const maxHandovers = 2

// flight obtains one key's value for all callers of a client. It holds the lease, which it requests with the session and
// the lease timeout of its starter.
type flight struct {
	*loader
	starter *caller
	group   *loadGroup
	// hurry closes hurried, when a caller's deadline leaves no more time for the cluster's first response.
	hurry   func()
	hurried chan struct{}
	// overdue is closed when the loads have lost the lease or exceeded the lease timeout.
	overdue chan struct{}
	// These are set before the first load starts. Until then, tagChanges is the maximum.
	hasLease   atomic.Bool
	tagChanges atomic.Uint64

	// Callers may read these once loaded or done is closed. fallback is the starter's, which each response to a lease
	// request replaces. result is the outcome before the end of the lease is known.
	loaded      chan struct{}
	hasResponse bool
	fallback    *Entry
	result      outcome

	done    chan struct{}
	outcome outcome
}

func newFlight(starter *caller) *flight {
	f := &flight{
		loader: starter.loader, starter: starter, group: newLoadGroup(starter), fallback: starter.fallback,
		hurried: make(chan struct{}), overdue: make(chan struct{}), loaded: make(chan struct{}), done: make(chan struct{}),
	}
	f.hurry = sync.OnceFunc(func() { close(f.hurried) })
	f.tagChanges.Store(math.MaxUint64)
	return f
}

// predates reports whether the client has changed a tag between the start of the first load and the caller's arrival.
func (f *flight) predates(c *caller) bool {
	return f.tagChanges.Load() < c.tagChanges
}

// refresh loads a value that is due, if it wins the lease. It uses a flight that no caller can join.
func refresh(ctx context.Context, l *loader) {
	load := l.load
	l.load = func(ctx context.Context) (Loaded[[]byte], error) {
		ctx, cancel := context.WithTimeout(ctx, l.leaseTimeout)
		defer cancel()
		return load(ctx)
	}
	c := &caller{loader: l, ctx: context.WithoutCancel(ctx)}
	f := newFlight(c)
	leave := func() { f.group.leave(c) }
	defer leave()
	defer context.AfterFunc(l.client.tasks.closing, leave)()
	held, _, err := requestLease(f.group.ctx, l, false, nil)
	if held != nil {
		err = f.loadAndStore(held).err
	}
	if c.run != nil {
		<-c.run.done
	}
	if err != nil && err != errNoResponse && l.client.tasks.closing.Err() == nil {
		l.warn("a background refresh failed", err)
	}
}

// run ends the flight. readErr is the error of the starter's read.
func (f *flight) run(readErr error) {
	f.outcome = f.obtain(readErr)
	f.group.close()
	f.client.loads.flights.remove(f)
	close(f.done)
}

// obtain polls until it wins the lease, the cluster has a result, or waiting has become useless.
func (f *flight) obtain(err error) outcome {
	ctx, start, hurried := f.group.ctx, time.Now(), f.hurried
	var expiry time.Time
	for holders := 0; !isUnserved(err) && holders <= maxHandovers && ctx.Err() == nil; {
		asked := time.Now()
		var held *lease
		var response *pb.GetResponse
		nodeWaits := isTooOld(f.fallback)
		if held, response, err = requestLease(ctx, f.loader, nodeWaits, hurried); isUnserved(err) {
			break
		} else if err != nil {
			return outcome{err: err, owner: f.loader, audience: ownerOnly}
		}
		stored := resultOf(response, asked).Entry
		if f.hasResponse, f.fallback = true, nil; stored.Value != nil && stored.State != Placeholder {
			f.fallback = &stored
		}
		left := time.Duration(response.Lease.GetExpiresInMs()) * time.Millisecond
		switch failure := response.Answer.GetLastError(); {
		case held != nil:
			return f.loadAndStore(held)
		case isTooOld(f.fallback) && !nodeWaits:
			continue
		case f.fallback != nil, stored.State == Negative && f.acceptsNotFound:
			return outcome{entry: stored, token: response.Token, owner: f.loader, audience: ownerOnly}
		case failure != nil:
			return outcome{err: &Error{
				Code: codes.Unavailable, Reason: "UPSTREAM_FAILED", Message: "the last load failed", RetryAfter: left,
				wrapped: f.client.loads.errors.cause(f.key, failure),
			}}
		}
		// Renewals do not move the expiry, so a later one means a new holder. The margin is for the nodes' clocks.
		if asked.Add(left).After(expiry) {
			holders, expiry = holders+1, time.Now().Add(left+100*time.Millisecond)
		}
		// The cluster has responded, so a deadline is no reason to duplicate the holder's load.
		hurried = make(chan struct{})
		// Polling at a fraction of the time waited keeps the added latency proportional.
		pause := min(max(time.Since(start)/4, 20*time.Millisecond), 500*time.Millisecond)
		sleep(ctx, pause-rand.N(pause/2), nil)
	}
	if f.fallback != nil {
		return outcome{entry: *f.fallback, owner: f.loader, audience: ownerOnly}
	}
	if isUnserved(err) {
		f.warn("loading without the cluster", err)
	}
	return f.loadAndStore(nil)
}

// loadAndStore runs the callers' load functions, and ends the lease if there is one.
func (f *flight) loadAndStore(held *lease) outcome {
	// The group closes as it settles. The cluster may apply the completion before a later caller's change, and so cannot
	// report that change.
	ctx, winner := f.group.ctx, f.await(held)
	result := outcome{audience: ownerOnly}
	if winner != nil {
		result = winner.outcome
	}
	f.result = result
	close(f.loaded)
	switch {
	case held == nil:
	case result.audience == ownerOnly:
		held.abandon(ctx, &result)
	case result.err != nil:
		held.fail(ctx, &result)
	default:
		f.client.loads.errors.forget(f.key)
		held.complete(ctx, winner.completion, &result)
	}
	return result
}

// await lets the group load and renews the lease, until the group has settled. It returns the winner, or nil.
func (f *flight) await(held *lease) *loadRun {
	f.hasLease.Store(held != nil)
	f.tagChanges.Store(f.client.loads.flights.tagChanges.Load())
	f.group.begin(f.starter)
	valid, end := context.WithTimeout(f.group.ctx, f.leaseTimeout)
	defer end()
	if held != nil {
		f.client.tasks.spawn(func() {
			defer end()
			held.renew(valid)
		})
	}
	if <-valid.Done(); f.group.ctx.Err() == nil {
		f.group.close()
		close(f.overdue)
	}
	<-f.group.ctx.Done()
	return f.group.winner
}
