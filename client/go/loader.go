package holdfast

import (
	"bytes"
	"context"
	"errors"
	"runtime"
	"runtime/debug"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "holdfast/v1"
)

var errLoadExited = errors.New("holdfast: the load function did not return")

// loader is the load function of one call, with that call's session, key and options.
type loader struct {
	client          *Client
	key             string
	load            func(context.Context) (Loaded[[]byte], error)
	entry           pb.SetRequest
	leaseTimeout    time.Duration
	acceptsNotFound bool
	mode            loadMode
}

// isForeground reports whether the call outlasts its load function.
func (l *loader) isForeground() bool { return l.mode != backgroundMode }

// loadRun is one run of a load function.
type loadRun struct {
	// isDetached means that the function's context does not end with its caller's.
	isDetached bool
	cancel     context.CancelFunc

	// The other fields are final once done is closed. completion stores the result, and is nil after a failure.
	done       chan struct{}
	outcome    outcome
	completion *pb.CompleteLeaseRequest
}

// startLoad runs the load function on a new goroutine. It then calls finish, even if the function ends that goroutine.
func (l *loader) startLoad(ctx context.Context, isDetached bool, finish func()) *loadRun {
	if isDetached {
		ctx = context.WithoutCancel(ctx)
	}
	run := &loadRun{isDetached: isDetached, done: make(chan struct{})}
	ctx, run.cancel = context.WithCancel(ctx)
	ctx, scope := enterScope(ctx, l)
	go func() {
		run.outcome = outcome{owner: l, audience: ownerOnly, err: errLoadExited, exit: runtime.Goexit}
		defer func() {
			if value := recover(); value != nil {
				// The caller may have left, and its own panic would not show this stack.
				l.client.pool.config.Logger.Error("holdfast: a load panicked", "panic", value, "stack", string(debug.Stack()))
				run.outcome.exit = func() { panic(value) }
			}
			scope.hasEnded.Store(true)
			close(run.done)
			finish()
		}()
		loaded, err := l.load(ctx)
		result := outcome{owner: l, err: err}
		if err == nil {
			isTainted := scope.isTainted.Load()
			if result.entry, run.completion = l.describe(loaded, isTainted); isTainted {
				result.markStale()
			}
		}
		run.outcome = result
	}()
	return run
}

// describe combines a result with the call's options. It returns the callers' entry, and the request that stores it.
// A tainted result was built from a stale value, so it must not be stored as fresh.
func (l *loader) describe(loaded Loaded[[]byte], isTainted bool) (Entry, *pb.CompleteLeaseRequest) {
	set := proto.Clone(&l.entry).(*pb.SetRequest)
	set.Ttl, set.ExpiresAt = nil, nil
	for _, option := range loaded.Options {
		option(set)
	}
	// The cluster counts in milliseconds.
	isExpired := set.Ttl != nil && set.Ttl.AsDuration() < time.Millisecond
	// The completion may outlast the call, after which the application may reuse its buffer.
	entry := Entry{Value: bytes.Clone(loaded.Value), ContentType: set.ContentType, State: Fresh}
	if loaded.NotFound {
		entry = Entry{State: Negative}
	}
	if isExpired || loaded.NotFound && isTainted {
		return entry, expiredCompletion()
	}
	if loaded.NotFound {
		return entry, &pb.CompleteLeaseRequest{NotFound: &pb.LeaseNotFound{Ttl: set.Ttl}, Tags: set.Tags}
	}
	hasOwnLifetime := set.Ttl != nil || set.ExpiresAt != nil
	if isTainted {
		set.Ttl, set.ExpiresAt = durationpb.New(time.Millisecond), nil
	} else if !hasOwnLifetime {
		set.Ttl, set.ExpiresAt = l.entry.Ttl, l.entry.ExpiresAt
	}
	return entry, &pb.CompleteLeaseRequest{
		Value: entry.Value, Ttl: set.Ttl, ExpiresAt: set.ExpiresAt, Tags: set.Tags, ContentType: set.ContentType,
		StaleWhileRevalidate: set.StaleWhileRevalidate, StaleIfError: set.StaleIfError, NoDefaultStaleWindow: hasOwnLifetime,
	}
}

func (l *loader) warn(message string, err error) {
	l.client.pool.config.Logger.Warn("holdfast: "+message, "error", err)
}
