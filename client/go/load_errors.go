package holdfast

import (
	"sync"
	"time"

	pb "holdfast/v1"
)

const (
	// maxLoadErrors limits the load errors that a client remembers.
	maxLoadErrors = 1024
	// assumedBackoff stands in for a backoff whose length no node has reported.
	assumedBackoff = time.Minute
	// backoffSlack allows for the time that requests take.
	backoffSlack = time.Second
)

// loadErrors remembers why the client's own loads failed, for the callers that arrive during their backoff. It keeps an
// error no longer than that, because an error can refer to a connection.
type loadErrors struct {
	mutex sync.Mutex
	byKey map[string]loadError
}

type loadError struct {
	err    error
	at     time.Time
	expiry *time.Timer
}

// record keeps the key's error for assumedBackoff. The returned function sets the real backoff, which is 0 if none began.
func (s *loadErrors) record(key string, err error) (keepFor func(backoff time.Duration)) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.byKey == nil {
		s.byKey = map[string]loadError{}
	}
	s.drop(key)
	for other := range s.byKey {
		if len(s.byKey) < maxLoadErrors {
			break
		}
		s.drop(other)
	}
	var expiry *time.Timer
	expiry = time.AfterFunc(assumedBackoff+backoffSlack, func() {
		s.mutex.Lock()
		defer s.mutex.Unlock()
		if s.byKey[key].expiry == expiry {
			s.drop(key)
		}
	})
	s.byKey[key] = loadError{err, time.Now(), expiry}
	return func(backoff time.Duration) {
		if backoff > 0 {
			backoff += backoffSlack
		}
		if expiry.Stop() {
			expiry.Reset(backoff)
		}
	}
}

// cause returns the key's error, unless it is too old to have started the backoff that a node has reported.
func (s *loadErrors) cause(key string, reported *pb.LastError) error {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	backoff := reported.NextAttempt.AsTime().Sub(reported.At.AsTime())
	if own := s.byKey[key]; time.Since(own.at) <= backoff+backoffSlack {
		return own.err
	}
	return nil
}

func (s *loadErrors) forget(key string) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.drop(key)
}

func (s *loadErrors) forgetAll() {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for key := range s.byKey {
		s.drop(key)
	}
}

// drop needs the mutex.
func (s *loadErrors) drop(key string) {
	if own, ok := s.byKey[key]; ok {
		own.expiry.Stop()
		delete(s.byKey, key)
	}
}
