package holdfast

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
)

const (
	// briefWait is enough for a working cluster to respond. A caller waits this long for a request during an outage.
	briefWait = 100 * time.Millisecond
	// reconnectWait is how long a read waits if no node accepts a connection.
	reconnectWait = 500 * time.Millisecond
)

// errNoResponse stands for a request that was skipped during an outage, or that its caller could not wait for.
var errNoResponse = &Error{Code: codes.Unavailable, Message: "the cluster does not respond"}

// loadState is what the get-or-load calls of a client and its sessions share.
type loadState struct {
	flights       flights
	reads, leases outage
	errors        loadErrors
	// grantTime is how long the last lease that was won took to arrive.
	grantTime atomic.Int64
}

// outage remembers whether the last request of one kind found the cluster unavailable. While that holds, callers wait
// only briefly. One request at a time, the probe, continues without its caller, so that a slow link also ends the outage.
type outage struct{ isOngoing, hasProbe atomic.Bool }

// begin precedes each request. The sender of a probe must call endProbe.
func (o *outage) begin() (isOngoing, isProbe bool) {
	isOngoing = o.isOngoing.Load()
	return isOngoing, isOngoing && o.hasProbe.CompareAndSwap(false, true)
}

func (o *outage) endProbe() { o.hasProbe.Store(false) }

// record notes how a request has ended. One that was cut short says nothing about the cluster.
func (o *outage) record(err error, start time.Time) {
	isInterrupted := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
	if isInterrupted && time.Since(start) < time.Second {
		return
	}
	isOngoing := (isInterrupted || errors.Is(err, ErrUnavailable)) && !errors.Is(err, ErrOverloaded)
	// A hit must not write to memory that all callers share.
	if o.isOngoing.Load() != isOngoing {
		o.isOngoing.Store(isOngoing)
	}
}

// isUnserved reports whether the cluster could not serve a request, so that its caller must do without.
func isUnserved(err error) bool {
	return errors.Is(err, ErrUnavailable) || errors.Is(err, ErrOverloaded) || errors.Is(err, context.DeadlineExceeded)
}
