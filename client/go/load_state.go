package holdfast

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	pb "holdfast/v1"
)

const (
	// briefWait is enough for a working cluster to respond. A caller waits this long for a request during an outage.
	briefWait = 100 * time.Millisecond
	// reconnectWait is how long a read waits if no node accepts a connection.
	reconnectWait = 500 * time.Millisecond
	// maxLoadErrors limits the load errors that a client remembers.
	maxLoadErrors = 1024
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

// flights has the flight of each key that admits callers.
type flights struct {
	mutex sync.Mutex
	byKey map[string]*flight
}

// join adds a caller to the key's flight, or starts one with that caller's loader and read. It returns nil if the
// client is closing, or if the caller has a fallback and the key has a flight, whose load may hang.
func (s *flights) join(ctx context.Context, l *loader, read Result) *flight {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	f := s.byKey[l.key]
	if f != nil && read.State == StaleOnError {
		return nil
	}
	if f == nil {
		f = newFlight(ctx, l)
		if !l.client.tasks.spawn(func() { f.run(read) }) {
			f.cancel()
			return nil
		}
		if s.byKey == nil {
			s.byKey = map[string]*flight{}
		}
		s.byKey[l.key] = f
	}
	f.callers++
	return f
}

// leave cancels the flight if no other caller waits for it.
func (s *flights) leave(f *flight) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if f.callers--; f.callers == 0 {
		f.cancel()
		if s.byKey[f.key] == f {
			delete(s.byKey, f.key)
		}
	}
}

// seal makes later callers start another flight.
func (s *flights) seal(f *flight) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.byKey[f.key] == f {
		delete(s.byKey, f.key)
	}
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

// loadErrors remembers why the client's own loads failed, for the callers that arrive during their backoff.
type loadErrors struct {
	mutex sync.Mutex
	byKey map[string]loadError
}

type loadError struct {
	err error
	at  time.Time
}

// record forgets the key's error if err is nil.
func (s *loadErrors) record(key string, err error) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if delete(s.byKey, key); err == nil {
		return
	}
	if s.byKey == nil {
		s.byKey = map[string]loadError{}
	}
	for other := range s.byKey {
		if len(s.byKey) < maxLoadErrors {
			break
		}
		delete(s.byKey, other)
	}
	s.byKey[key] = loadError{err, time.Now()}
}

// cause returns the key's error, unless it is too old to have started the backoff that a node has reported.
func (s *loadErrors) cause(key string, reported *pb.LastError) error {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	backoff := reported.NextAttempt.AsTime().Sub(reported.At.AsTime())
	if own := s.byKey[key]; time.Since(own.at) <= backoff+time.Second {
		return own.err
	}
	return nil
}
