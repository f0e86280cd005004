package holdfast

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
)

// errAbandoned is the failure of an attempt that its call has outlived.
var errAbandoned = &Error{Code: codes.Canceled, Message: "the call has ended"}

// attemptResult has a response or a failure. With neither, the node did not serve the request, and it is to be sent again.
type attemptResult struct {
	conn     *connection
	response any
	failure  *Error
	wasSent  bool
	resendOn route
}

// mailbox brings a call the results of its attempts. The call takes them all before it returns.
type mailbox chan attemptResult

// put never blocks.
func (m mailbox) put(result attemptResult) {
	select {
	case m <- result:
	default:
		go func(result attemptResult) { m <- result }(result)
	}
}

type unaryCall func(context.Context, *connection, grpc.CallOption) (any, error)

// attempts sends the request of one call, on streams or as unary calls. Each attempt puts one result in the mailbox.
type attempts struct {
	results  mailbox
	deadline time.Time
	encoded  encodedCall
	unary    unaryCall

	onStreams []streamAttempt
	// unaryCtx is nil until the first unary attempt.
	unaryCtx    context.Context
	cancelUnary context.CancelFunc
}

type streamAttempt struct {
	stream *exchange
	id     uint64
}

// prepare returns the size of the request.
func (a *attempts) prepare(ctx context.Context, config *Config, terms callTerms, request proto.Message, unary unaryCall) int {
	a.deadline, a.unary = terms.deadline, unary
	// Interceptors expect unary calls, and only those carry metadata. But the near cache needs a stream.
	if terms.isTracked || len(config.DialOptions) == 0 && !hasMetadata(ctx) {
		a.encoded = encodeCall(request, terms.isTracked, a.encoded.request)
	}
	if a.encoded.field == 0 {
		return proto.Size(request)
	}
	return len(a.encoded.request)
}

// start makes an attempt on the route if it can, and a unary one otherwise. If no other is running, it may wait briefly
// for the result.
func (a *attempts) start(ctx context.Context, conn *connection, route route, now time.Time, isOnly bool) {
	if a.encoded.field != 0 && route != unaryRoute {
		if stream := conn.lanes[route].stream(); stream != nil {
			if id := stream.submit(ctx, &a.encoded, now, a.deadline, a.results, isOnly); id != 0 {
				a.onStreams = append(a.onStreams, streamAttempt{stream, id})
				return
			}
		}
	}
	if a.unaryCtx == nil {
		a.unaryCtx, a.cancelUnary = context.WithDeadline(ctx, a.deadline)
	}
	go func(ctx context.Context, unary unaryCall, results mailbox) {
		var reached peer.Peer
		response, err := unary(ctx, conn, grpc.Peer(&reached))
		result := attemptResult{conn: conn, response: response, wasSent: reached.Addr != nil}
		if err != nil {
			result.response, result.failure = nil, fromStatus(err)
		}
		results <- result
	}(a.unaryCtx, a.unary, a.results)
}

// cancel makes every running attempt deliver its result soon.
func (a *attempts) cancel() {
	if a.cancelUnary != nil {
		a.cancelUnary()
	}
	for _, attempt := range a.onStreams {
		if attempt.stream.abandon(attempt.id) {
			a.results.put(attemptResult{conn: attempt.stream.lane.conn, failure: errAbandoned, wasSent: true})
		}
	}
}

// emptied returns the parts that the next call can reuse. No attempt may be running.
func (a *attempts) emptied() attempts {
	if a.cancelUnary != nil {
		a.cancelUnary()
	}
	clear(a.onStreams)
	return attempts{results: a.results, encoded: encodedCall{request: a.encoded.request[:0]}, onStreams: a.onStreams[:0]}
}

// hasMetadata reports whether the application has added gRPC metadata to the context.
func hasMetadata(ctx context.Context) bool {
	_, ok := metadata.FromOutgoingContext(ctx)
	return ok
}
