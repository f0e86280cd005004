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
	"google.golang.org/protobuf/types/known/timestamppb"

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
}

// loadReturn is how a load function has ended. exit repeats a panic or runtime.Goexit on another goroutine.
type loadReturn struct {
	loaded Loaded[[]byte]
	err    error
	exit   func()
}

// call runs the load function, and sends how it ended, even if it ends the goroutine.
func (l *loader) call(ctx context.Context, returns chan<- loadReturn) {
	r := loadReturn{err: errLoadExited, exit: runtime.Goexit}
	defer func() {
		if value := recover(); value != nil {
			// The starter may have left, and its own panic would not show this stack.
			l.client.pool.config.Logger.Error("holdfast: a load panicked", "panic", value, "stack", string(debug.Stack()))
			r.exit = func() { panic(value) }
		}
		returns <- r
	}()
	r.loaded, r.err = l.load(ctx)
	r.exit = nil
}

// describe combines a result with the call's options. It returns the callers' entry, and the request that stores it.
func (l *loader) describe(loaded Loaded[[]byte]) (Entry, *pb.CompleteLeaseRequest) {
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
	if loaded.NotFound || isExpired {
		// An expired value removes the old one, also on a node that ignores NotFound.
		request := &pb.CompleteLeaseRequest{
			Tags: set.Tags, ExpiresAt: timestamppb.New(time.Unix(1, 0)),
			StaleWhileRevalidate: durationpb.New(0), StaleIfError: durationpb.New(0),
		}
		if !isExpired {
			request.NotFound = &pb.LeaseNotFound{Ttl: set.Ttl}
		}
		return entry, request
	}
	if set.Ttl == nil && set.ExpiresAt == nil {
		set.Ttl, set.ExpiresAt = l.entry.Ttl, l.entry.ExpiresAt
	}
	return entry, &pb.CompleteLeaseRequest{
		Value: entry.Value, Ttl: set.Ttl, ExpiresAt: set.ExpiresAt, Tags: set.Tags, ContentType: set.ContentType,
		StaleWhileRevalidate: set.StaleWhileRevalidate, StaleIfError: set.StaleIfError,
	}
}

func (l *loader) warn(message string, err error) {
	l.client.pool.config.Logger.Warn("holdfast: "+message, "error", err)
}
