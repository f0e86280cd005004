package holdfast

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "holdfast/v1"
)

// maxHandovers is how often a flight sees the lease pass on without a value before it loads without one.
const maxHandovers = 2

// flight obtains one key's value for all callers of a client, with the loader and the session of its starter.
type flight struct {
	*loader
	starter     context.Context
	starterLeft chan struct{}
	// ctx ends when no caller waits.
	ctx    context.Context
	cancel context.CancelFunc
	// callers is guarded by the mutex of flights.
	callers int
	// hurry closes hurried, when a caller's deadline leaves no more time for the cluster's first response.
	hurry   func()
	hurried chan struct{}
	// overdue is closed when the load has lost its lease or exceeded the lease timeout.
	overdue   chan struct{}
	isLoading atomic.Bool
	loading   sync.WaitGroup

	// Callers may read these once loaded or done is closed. fallback is the old value that the starter gets if the load
	// fails, and result is the outcome before the end of the lease is known.
	loaded    chan struct{}
	loadStart time.Time
	fallback  *Entry
	result    outcome

	done    chan struct{}
	outcome outcome
}

// outcome is how a load or a flight has ended.
type outcome struct {
	entry Entry
	err   error
	// exit repeats the load function's panic or runtime.Goexit.
	exit func()
	// token is what the sessions of all callers observe.
	token    []byte
	audience audience
}

// audience selects the callers that take an outcome. The others start over.
type audience int

const (
	allCallers audience = iota
	// earlyCallers arrived before the load started. A later one may have changed the data since.
	earlyCallers
	starterOnly
)

func newFlight(starter context.Context, l *loader) *flight {
	f := &flight{
		loader: l, starter: starter, starterLeft: make(chan struct{}),
		hurried: make(chan struct{}), overdue: make(chan struct{}), loaded: make(chan struct{}), done: make(chan struct{}),
	}
	f.ctx, f.cancel = context.WithCancel(context.WithoutCancel(starter))
	f.hurry = sync.OnceFunc(func() { close(f.hurried) })
	return f
}

// refresh loads a value that is due, if it wins the lease. It uses a flight that no caller can join.
func refresh(ctx context.Context, l *loader) {
	load := l.load
	l.load = func(ctx context.Context) (Loaded[[]byte], error) {
		ctx, cancel := context.WithTimeout(ctx, l.leaseTimeout)
		defer cancel()
		return load(ctx)
	}
	f := newFlight(context.WithoutCancel(ctx), l)
	defer f.cancel()
	defer context.AfterFunc(l.client.tasks.closing, f.cancel)()
	held, _, err := requestLease(f.ctx, l, nil)
	if held != nil {
		err = f.loadAndStore(held).err
		f.loading.Wait()
	}
	if err != nil && err != errNoResponse && l.client.tasks.closing.Err() == nil {
		l.warn("a background refresh failed", err)
	}
}

func (f *flight) run(read Result) {
	if read.State == StaleOnError {
		f.fallback = &read.Entry
	}
	f.outcome = f.obtain(read.Err)
	f.client.loads.flights.seal(f)
	close(f.done)
}

// obtain polls until it wins the lease, the cluster has a result, or waiting has become useless. err is that of the
// starter's read.
func (f *flight) obtain(err error) outcome {
	start, hurried := time.Now(), f.hurried
	var expiry time.Time
	for holders := 0; !isUnserved(err) && holders <= maxHandovers && f.ctx.Err() == nil; {
		asked := time.Now()
		var held *lease
		var response *pb.GetResponse
		if held, response, err = requestLease(f.ctx, f.loader, hurried); isUnserved(err) {
			break
		} else if err != nil {
			return outcome{err: err, audience: starterOnly}
		}
		stored, _ := found(response.Answer, response.Replica, tokenOf(response.Token))
		if f.fallback = nil; stored.Value != nil && stored.State != Placeholder {
			f.fallback = &stored
		}
		left := time.Duration(response.Lease.GetExpiresInMs()) * time.Millisecond
		switch failure := response.Answer.GetLastError(); {
		case held != nil:
			return f.loadAndStore(held)
		case f.fallback != nil, stored.State == Negative && f.acceptsNotFound:
			return outcome{entry: stored, token: response.Token, audience: starterOnly}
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
		sleep(f.ctx, pause-rand.N(pause/2), nil)
	}
	if f.fallback != nil {
		return outcome{entry: *f.fallback, audience: starterOnly}
	}
	if isUnserved(err) {
		f.warn("loading without the cluster", err)
	}
	return f.loadAndStore(nil)
}

// loadAndStore runs the load function, and ends the lease if there is one.
func (f *flight) loadAndStore(held *lease) outcome {
	loaded, result := f.await(held)
	// The cluster may apply the completion before a later caller's change, and so cannot report that change.
	f.client.loads.flights.seal(f)
	isFailure := result.err != nil && result.audience == allCallers
	if held != nil && result.audience == allCallers {
		f.client.loads.errors.record(f.key, result.err)
	}
	var completion *pb.CompleteLeaseRequest
	if result.err == nil {
		result.entry, completion = f.describe(loaded)
	}
	f.result = result
	close(f.loaded)
	switch {
	case held == nil:
		return result
	case completion != nil:
		return held.complete(f.ctx, completion, result)
	default:
		return held.abandon(f.ctx, isFailure, result)
	}
}

// await runs the load function and renews the lease, until the function ends or no caller waits. The outcome has only
// a failure.
func (f *flight) await(held *lease) (Loaded[[]byte], outcome) {
	abandoned := outcome{err: context.Canceled, audience: starterOnly}
	if f.ctx.Err() != nil {
		return Loaded[[]byte]{}, abandoned
	}
	f.loadStart = time.Now()
	f.isLoading.Store(true)
	returns := make(chan loadReturn, 1)
	f.loading.Add(1)
	go func() {
		defer f.loading.Done()
		f.call(f.ctx, returns)
	}()

	valid, end := context.WithTimeout(f.ctx, f.leaseTimeout)
	defer end()
	if held != nil && held.renewEvery > 0 {
		f.client.tasks.spawn(func() {
			defer end()
			held.renew(valid)
		})
	}
	for lapsed := valid.Done(); ; {
		select {
		case <-lapsed:
			lapsed = nil
			f.client.loads.flights.seal(f)
			close(f.overdue)
		case <-f.ctx.Done():
			return Loaded[[]byte]{}, abandoned
		case r := <-returns:
			if f.starter.Err() != nil {
				// The function may have noticed that before the starter did, which may be the last caller.
				<-f.starterLeft
			}
			switch {
			case f.ctx.Err() != nil:
				// A cancelled function may return a partial value.
				return Loaded[[]byte]{}, abandoned
			case r.exit != nil, isCancellation(r.err) && f.client.pool.interruption(f.starter) != nil:
				// The function may have used its starter's context, and the others have their own.
				return Loaded[[]byte]{}, outcome{err: r.err, exit: r.exit, audience: starterOnly}
			}
			return r.loaded, outcome{err: r.err}
		}
	}
}

func isCancellation(err error) bool {
	code := status.Code(err)
	return errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) ||
		code == codes.Canceled || code == codes.DeadlineExceeded
}
