package holdfast

import (
	"bytes"
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	pb "holdfast/v1"
)

// errStartOver makes a caller read the key again. No call returns it.
var errStartOver = errors.New("holdfast: start over")

// caller is one call of get-or-load. It reads the key in its own session, and on a miss waits for the key's flight.
// docs/dev/loading.md has the contract that all client libraries follow.
type caller struct {
	*loader
	arrival time.Time
}

func getOrLoad(ctx context.Context, l *loader, options []LoadOption) (Entry, error) {
	l.leaseTimeout = time.Minute
	for _, option := range options {
		option.applyToLoad(l)
	}
	c := caller{loader: l, arrival: time.Now()}
	for {
		if entry, err := c.attempt(ctx); err != errStartOver {
			return entry, err
		}
	}
}

func (c *caller) attempt(ctx context.Context) (Entry, error) {
	halfway := halfwayToDeadline(ctx)
	reading, cancel := context.WithTimeout(ctx, c.client.pool.config.Timeout)
	defer cancel()
	read, pending := c.read(reading, halfway)
	if c.isHit(read) {
		if l := c.loader; read.State == Stale || read.Answer.RefreshDue {
			l.client.tasks.refresh(l.key, func() { refresh(ctx, l) })
		}
		return read.Entry, read.Err
	}
	if cause := c.client.pool.interruption(ctx); cause != nil {
		return Entry{}, interrupted(cause, nil)
	}
	f := c.client.loads.flights.join(ctx, c.loader, read)
	if f == nil && read.State == StaleOnError {
		return read.Entry, nil
	} else if f == nil {
		return Entry{}, interrupted(ErrClosed, nil)
	}
	if f.loader == c.loader {
		defer close(f.starterLeft)
	}
	defer c.client.loads.flights.leave(f)
	return c.wait(ctx, f, pending, halfway)
}

// read reads the key. If it stops waiting for the response, the result has errNoResponse, and the channel delivers the
// real one.
func (c *caller) read(ctx context.Context, halfway time.Time) (Result, <-chan Result) {
	client, key, reads := c.client, c.key, &c.client.loads.reads
	if failure, _ := client.pool.outage(); failure != nil {
		// There is no connection to send a read on.
		client.pool.probe()
		return Result{Err: failure}, nil
	}
	isOutage, isProbe := reads.begin()
	if !isOutage && halfway.IsZero() {
		return recordedGet(ctx, client, key), nil
	}
	results := make(chan Result, 1)
	if isProbe {
		client.tasks.spawn(func() {
			defer reads.endProbe()
			probing, cancel := client.detach(ctx)
			defer cancel()
			defer context.AfterFunc(client.tasks.closing, cancel)()
			results <- recordedGet(probing, client, key)
		})
	} else {
		go func() { results <- recordedGet(ctx, client, key) }()
	}
	var waited <-chan time.Time
	if isOutage {
		waited = time.After(briefWait)
	}
	select {
	case result := <-results:
		return result, nil
	case <-waited:
	case <-at(halfway):
	case <-ctx.Done():
	}
	return Result{Err: errNoResponse}, results
}

func (c *caller) isHit(read Result) bool {
	return read.State == Fresh || read.State == Stale || read.State == Negative && c.acceptsNotFound
}

func (c *caller) wait(ctx context.Context, f *flight, pending <-chan Result, halfway time.Time) (Entry, error) {
	isStarter := f.loader == c.loader
	hurry, loaded, overdue := at(halfway), f.loaded, f.overdue
	if isStarter {
		overdue = nil
	}
	var unconfirmed <-chan time.Time
	for {
		select {
		case read := <-pending:
			// This starts no refresh, because the call's function may be running, and must not run twice.
			if c.isHit(read) || read.State == StaleOnError {
				return read.Entry, read.Err
			}
		case <-hurry:
			f.hurry()
		case <-overdue:
			return Entry{}, errStartOver
		case <-loaded:
			limit := halfwayToDeadline(ctx)
			// Only the cluster can tell a late caller that the result is outdated, so it gets the time to do that.
			if !limit.IsZero() && !c.arrival.Before(f.loadStart) && time.Until(limit) < briefWait {
				limit = time.Now().Add(briefWait)
			}
			loaded, unconfirmed = nil, at(limit)
		case <-unconfirmed:
			return c.take(f, f.result)
		case <-f.done:
			return c.take(f, f.outcome)
		case <-ctx.Done():
			if isStarter && f.isLoading.Load() {
				// Programs compare this error with ==, as if the load function had returned it.
				return Entry{}, ctx.Err()
			}
			return Entry{}, interrupted(ctx.Err(), nil)
		case <-c.client.tasks.closing.Done():
			return Entry{}, interrupted(ErrClosed, nil)
		}
	}
}

// take turns a flight's outcome into the caller's own result.
func (c *caller) take(f *flight, o outcome) (Entry, error) {
	c.client.session.observe(o.token)
	switch {
	case f.loader == c.loader:
		if o.exit != nil {
			o.exit()
		}
		if o.err != nil && o.audience != starterOnly && f.fallback != nil {
			c.warn("a load failed; serving the stale value", o.err)
			return *f.fallback, nil
		}
	case o.audience == starterOnly,
		o.audience == earlyCallers && !c.arrival.Before(f.loadStart),
		o.entry.State == Negative && !c.acceptsNotFound:
		return Entry{}, errStartOver
	}
	if o.err != nil {
		return Entry{}, o.err
	}
	entry := o.entry
	entry.Value, entry.Replica = bytes.Clone(entry.Value), proto.Clone(entry.Replica).(*pb.Replica)
	if entry.State == Negative {
		return entry, ErrNotFound
	}
	return entry, nil
}

func recordedGet(ctx context.Context, client *Client, key string) Result {
	start := time.Now()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// A Get would wait its whole timeout for a node to return.
	defer time.AfterFunc(reconnectWait, func() {
		if failure, _ := client.pool.outage(); failure != nil {
			cancel(errNoResponse)
		}
	}).Stop()
	entry, err := client.Get(ctx, key)
	if err != nil && context.Cause(ctx) == errNoResponse {
		// The pool remembers this outage, and notices its end.
		return Result{Err: errNoResponse}
	}
	client.loads.reads.record(err, start)
	return Result{entry, err}
}

// halfwayToDeadline returns the zero time if the context has no deadline.
func halfwayToDeadline(ctx context.Context) time.Time {
	deadline, ok := ctx.Deadline()
	if !ok {
		return time.Time{}
	}
	return deadline.Add(-time.Until(deadline) / 2)
}

// at returns a channel that receives once at the given time, or never if that is zero.
func at(t time.Time) <-chan time.Time {
	if t.IsZero() {
		return nil
	}
	return time.After(time.Until(t))
}
