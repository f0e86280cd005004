package holdfast

import (
	"bytes"
	"container/list"
	"context"
	"errors"
	"time"
)

// These end a caller's wait for a flight. No call returns them.
var (
	errStartOver   = errors.New("holdfast: start over")
	errInterrupted = errors.New("holdfast: interrupted")
)

// caller is one call of get-or-load. It reads the key in its own session, and on a miss waits for the key's flight.
// docs/dev/loading.md has the contract that all client libraries follow.
type caller struct {
	*loader
	ctx     context.Context
	arrival time.Time
	// tagChanges is the client's count at that time.
	tagChanges uint64
	// followsChange means that the caller has waited for a load that predates its client's change of a tag.
	followsChange bool
	// scope is that of the load function that made this call, or nil.
	scope *loadScope
	// fallback is the old value that the call returns if it gets no newer one.
	fallback *Entry
	// stopRead cancels a read that continues in the background. It is nil until there is one.
	stopRead context.CancelFunc

	// The mutex of the caller's group guards these. run is final once the caller has left or the group is closed. A
	// caller that has one never starts over, so its function runs at most once.
	membership *list.Element
	run        *loadRun
}

func getOrLoad(ctx context.Context, l *loader, options []LoadOption) (Entry, error) {
	c := &caller{loader: l, ctx: ctx, arrival: time.Now(), tagChanges: l.client.loads.flights.tagChanges.Load(), scope: scopeOf(ctx)}
	l.leaseTimeout = time.Minute
	for _, option := range options {
		option.applyToLoad(l)
	}
	if c.scope != nil {
		l.mode = foregroundMode
	}
	o := c.attempt()
	for o.err == errStartOver {
		o = c.attempt()
	}
	if o.exit != nil {
		o.exit()
	}
	if c.fallsBack(o) {
		c.warn("a load failed; serving the old value", o.err)
		o = outcome{entry: *c.fallback}
	}
	if c.fallback != nil && o.entry.IsVerified && o.entry.Answer == c.fallback.Answer {
		// The entry was read at some time during the call.
		o.entry.VerifiedWithin += elapsedSince(c.arrival)
	}
	if o.isStale || o.entry.State == Stale || o.entry.State == StaleOnError {
		c.scope.taint()
	}
	if o.entry.State == Negative {
		return o.entry, ErrNotFound
	}
	return o.entry, o.err
}

func (c *caller) attempt() outcome {
	c.fallback = nil
	halfway := halfwayToDeadline(c.ctx)
	read, pending := c.read(halfway)
	if c.stopRead != nil {
		defer c.stopRead()
	}
	if c.followsChange && (read.State == Stale || read.State == StaleOnError) {
		// This is that load's value, and the caller needs the next one.
		read = Result{Err: ErrNotFound}
	}
	isDue := read.State == Stale || read.Answer.GetRefreshDue()
	isRecursive := c.scope.isLoading(c.loader)
	switch {
	case c.isHit(read) && !c.isForeground():
		if isDue {
			c.client.tasks.refresh(c.key, func() { refresh(c.ctx, c.loader) })
		}
		return outcome{entry: read.Entry, err: read.Err}
	case c.isHit(read) && (!isDue || read.State == Negative || read.State == Fresh && isRecursive):
		return outcome{entry: read.Entry, err: read.Err}
	case !isRecursive && (c.isHit(read) || read.State == StaleOnError):
		fallback := read.Entry
		c.fallback = &fallback
	}
	if cause := c.interruption(); cause != nil {
		return noResult(interrupted(cause, nil))
	}
	if isRecursive {
		// The key's flight waits for this call.
		run := c.startLoad(c.ctx, false, func() {})
		defer run.cancel()
		<-run.done
		return run.outcome
	}
	f := c.client.loads.flights.join(c, read.Err)
	if f == nil && c.fallback != nil {
		return outcome{entry: *c.fallback}
	} else if f == nil {
		return noResult(interrupted(ErrClosed, nil))
	}
	o := c.wait(f, pending, halfway)
	f.group.leave(c)
	if c.run != nil && c.isForeground() {
		<-c.run.done
	}
	if o.err == errInterrupted {
		return noResult(c.interruptionError())
	}
	return o
}

func (c *caller) isHit(read Result) bool {
	return read.State == Fresh || read.State == Stale || read.State == Negative && c.acceptsNotFound
}

func (c *caller) wait(f *flight, pending <-chan Result, halfway time.Time) outcome {
	hurry, loaded, overdue := at(halfway), f.loaded, f.overdue
	var unconfirmed <-chan time.Time
	for {
		select {
		case read := <-pending:
			// This starts no refresh, because the call's function may be running, and must not run twice.
			switch {
			case !c.isHit(read) && read.State != StaleOnError:
			case !c.isForeground():
				return outcome{entry: read.Entry, err: read.Err}
			default:
				// Returning would cancel the function, which can abort its caller's transaction.
				c.fallback = &read.Entry
			}
		case <-hurry:
			f.hurry()
		case <-overdue:
			if overdue = nil; c.run == nil {
				return noResult(errStartOver)
			}
		case <-loaded:
			limit := halfwayToDeadline(c.ctx)
			// Only the cluster can tell a late caller that the result is outdated, so it gets the time to do that.
			if !limit.IsZero() && c.isLate(f) && time.Until(limit) < briefWait {
				limit = time.Now().Add(briefWait)
			}
			loaded, unconfirmed = nil, at(limit)
		case <-unconfirmed:
			return c.take(f, f.result)
		case <-f.done:
			return c.take(f, f.outcome)
		case <-c.ctx.Done():
			return noResult(errInterrupted)
		case <-c.client.tasks.closing.Done():
			return noResult(errInterrupted)
		}
	}
}

// take turns a flight's outcome into the caller's own.
func (c *caller) take(f *flight, o outcome) outcome {
	c.client.session.observe(o.token)
	if f.starter == c && f.hasResponse {
		c.fallback = f.fallback
	}
	isShared := (o.audience == allCallers || o.audience == earlyCallers && !c.isLate(f)) && !f.predates(c) &&
		(o.entry.State != Negative || c.acceptsNotFound)
	switch {
	case o.owner == c.loader:
	case c.run != nil && !(isShared && f.group.isOrphan && !c.isForeground()):
		// Cancelling a query can abort its transaction. That risk is taken only for a load that outlasted its caller,
		// because this one may outlast its deadline too.
		return c.awaitOwnLoad()
	case !isShared:
		c.followsChange = f.predates(c)
		return noResult(errStartOver)
	}
	o.entry.Value, o.entry.Replica = bytes.Clone(o.entry.Value), copyReplica(o.entry.Replica)
	return o
}

// isLate reports whether the caller arrived after the flight's first load had started.
func (c *caller) isLate(f *flight) bool {
	return !c.arrival.Before(f.group.firstStart)
}

// awaitOwnLoad returns the result of a load that has not won, and so is not stored.
func (c *caller) awaitOwnLoad() outcome {
	select {
	case <-c.run.done:
	case <-c.ctx.Done():
	case <-c.client.tasks.closing.Done():
	}
	if c.interruption() != nil {
		return noResult(errInterrupted)
	}
	return c.run.outcome
}

// fallsBack reports whether the caller returns its fallback in place of an outcome.
func (c *caller) fallsBack(o outcome) bool {
	if c.fallback == nil || o.err == nil {
		return false
	}
	if cause := c.interruption(); cause != nil {
		return cause == context.DeadlineExceeded
	}
	// A Stale value may be served whatever went wrong.
	return c.fallback.State != StaleOnError || o.audience != ownerOnly
}

// isTooOld reports whether an entry is returned only if no newer one can be had.
func isTooOld(entry *Entry) bool {
	return entry != nil && entry.State == StaleOnError
}

// interruption returns why the caller must give up, or nil.
func (c *caller) interruption() error {
	if c.client.tasks.closing.Err() != nil {
		return ErrClosed
	}
	return c.client.pool.interruption(c.ctx)
}

// interruptionError returns the error of a caller that has given up and left its flight.
func (c *caller) interruptionError() error {
	cause := c.interruption()
	if c.run != nil && cause != ErrClosed {
		// Programs compare this error with ==, as if the load function had returned it.
		return cause
	}
	return interrupted(cause, nil)
}
