package holdfast

import (
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	pb "holdfast/v1"
)

// flights has the flight of each key that later callers may join.
type flights struct {
	mutex sync.Mutex
	byKey map[string]*flight
	// tagChanges counts the client's requests for a tag. A result can bring any tag, so each concerns every running load.
	tagChanges atomic.Uint64
}

// join adds a caller to the key's flight, or starts one. It returns nil if the client is closing, or if the caller has a
// fallback that it may serve and the key has a flight, whose load may hang.
func (s *flights) join(c *caller, readErr error) *flight {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	isShared := true
	switch f := s.byKey[c.key]; {
	case f == nil:
	case f.predates(c) && (!f.hasLease.Load() || isUnserved(readErr)):
		// The caller cannot take this flight's outcome. With a lease it joins all the same, because it would only poll for
		// that lease, and unrelated tags would keep a slow load from ever having a caller for long enough.
	case isTooOld(c.fallback) && f.group.isOpen():
		// The caller's own flight leaves the wait to the node, which limits it.
		isShared = false
	case c.fallback != nil && f.group.isOpen():
		return nil
	case f.group.join(c):
		return f
	}
	f := newFlight(c)
	if !c.client.tasks.spawn(func() { f.run(readErr) }) {
		f.group.leave(c)
		return nil
	}
	if s.byKey == nil {
		s.byKey = map[string]*flight{}
	}
	if isShared {
		s.byKey[c.key] = f
	}
	return f
}

func (s *flights) remove(f *flight) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.byKey[f.key] == f {
		delete(s.byKey, f.key)
	}
}

// closeFor keeps later callers from the outcomes of the flights whose keys a request may change. It precedes the request,
// because the application has changed the source even if the request fails.
func (s *flights) closeFor(request any) {
	switch r := request.(type) {
	case *pb.SetRequest:
		s.closeKey(r.GetKey())
	case *pb.TouchRequest:
		s.closeKey(r.GetKey())
	case *pb.IncrRequest:
		s.closeKey(r.GetKey())
	case *pb.DeleteRequest, *pb.InvalidateRequest, *pb.RefreshRequest:
		s.closeTarget(r.(targetedRequest))
	case *pb.TxnRequest:
		for _, op := range slices.Concat(r.GetThen(), r.GetOtherwise()) {
			// An operation has only one of these.
			s.closeKey(slices.Concat(
				op.GetSet().GetKey(), op.GetDelete().GetKey(), op.GetInvalidate().GetKey(),
				op.GetTouch().GetKey(), op.GetAdd().GetKey(), op.GetAppend().GetKey(),
			))
		}
	case *pb.ExchangeRequest:
		for _, call := range r.GetCalls() {
			for _, request := range []any{call.GetSet(), call.GetTouch(), call.GetDelete(), call.GetInvalidate()} {
				s.closeFor(request)
			}
		}
	}
}

type targetedRequest interface {
	GetKey() []byte
	GetTag() string
	GetPrefix() []byte
	GetAll() bool
}

func (s *flights) closeKey(key []byte) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	delete(s.byKey, string(key))
}

func (s *flights) closeTarget(r targetedRequest) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	switch prefix := string(r.GetPrefix()); {
	case r.GetTag() != "":
		s.tagChanges.Add(1)
	case r.GetAll():
		s.byKey = nil
	case prefix != "":
		maps.DeleteFunc(s.byKey, func(key string, _ *flight) bool { return strings.HasPrefix(key, prefix) })
	default:
		delete(s.byKey, string(r.GetKey()))
	}
}
