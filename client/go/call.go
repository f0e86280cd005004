package holdfast

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "holdfast/v1"
)

const (
	// uploadTimePerByte allows for 800 kbit/s. A node sends nothing during an upload, and a probe would queue behind it.
	uploadTimePerByte = 10 * time.Microsecond
	// overdueTime is how long a node that passes health checks gets before a second node is asked too. It may be cut off
	// from the leader, or frozen behind a proxy. It may also wait for an upstream, so it keeps its rank.
	overdueTime = 2 * time.Second
	// downloadBytes within one stallTime show that a response may be arriving.
	downloadBytes = 4 << 10
	// maxSetbacks limits the attempts of a call that end in a way that retrying is unlikely to change.
	maxSetbacks = 3
)

// method is a unary method of the cache's stub, such as pb.CacheServiceClient.Get.
type method[Request, Response any] func(pb.CacheServiceClient, context.Context, Request, ...grpc.CallOption) (Response, error)

// callTerms has what a call needs besides its request.
type callTerms struct {
	kind            callKind
	start, deadline time.Time
	// isTracked lets the near cache keep the results.
	isTracked bool
}

// termsOf gives a call that starts now the context's deadline, or else the default timeout.
func (p *pool) termsOf(ctx context.Context, kind callKind) callTerms {
	terms := callTerms{kind: kind, start: time.Now()}
	var ok bool
	if terms.deadline, ok = ctx.Deadline(); !ok {
		terms.deadline = terms.start.Add(p.config.Timeout)
	}
	return terms
}

// call sends a request to the best node, and to the next one whenever an attempt fails or its node fails a probe.
// Attempts keep running until the call ends, and the first response wins.
func call[Request proto.Message, Response any](
	ctx context.Context, p *pool, terms callTerms, send method[Request, Response], request Request,
) (Response, error) {
	return finishCall[Response](ctx, startCall(ctx, p, terms, send, request))
}

// startCall begins a call, and waits for readingTime at most. Its caller must pass the result to finishCall.
func startCall[Request proto.Message, Response any](
	ctx context.Context, p *pool, terms callTerms, send method[Request, Response], request Request,
) *retries {
	r, _ := p.idleRetries.Get().(*retries)
	if r == nil {
		r = &retries{timer: time.NewTimer(stallTime), attempts: attempts{results: make(mailbox, 1)}}
	}
	r.pool, r.callTerms, r.now, r.timeout = p, terms, terms.start, terms.deadline.Sub(terms.start)
	size := r.attempts.prepare(ctx, &p.config, terms, request,
		func(ctx context.Context, conn *connection, option grpc.CallOption) (any, error) {
			return send(pb.NewCacheServiceClient(conn), ctx, request, option)
		})
	if size > maxMessageBytes {
		message := fmt.Sprintf("the request has %d bytes, and the limit is %d", size, maxMessageBytes)
		r.failure = &Error{Code: codes.ResourceExhausted, Reason: "TOO_LARGE", Message: message}
		return r
	}
	r.uploadTime = min(time.Duration(size)*uploadTimePerByte, r.timeout/2)
	r.advance(ctx)
	return r
}

// finishCall waits for the call's outcome, and ends its other attempts.
func finishCall[Response any](ctx context.Context, r *retries) (response Response, err error) {
	r.await(ctx, time.Time{})
	if r.running > 0 && r.failure != nil && r.failure.cause == context.DeadlineExceeded {
		// The deadline may have been shorter than stallTime.
		r.pool.probe()
	}
	if r.running > 0 {
		r.attempts.cancel()
	}
	for r.running > 0 {
		result := <-r.attempts.results
		result.conn.users.Done()
		r.record(result)
	}
	if r.response != nil {
		response = r.response.(Response)
	} else {
		// The cluster remembers the outcome of a request ID, so a conflict is also the outcome of any earlier attempt.
		final := *r.failure
		final.isOutcomeUnknown = r.kind == writeCall && r.mayBeApplied && !final.Is(ErrConflict)
		err = &final
	}
	p := r.pool
	r.timer.Stop()
	clear(r.tried)
	*r = retries{timer: r.timer, attempts: r.attempts.emptied(), tried: r.tried[:0]}
	p.idleRetries.Put(r)
	return response, err
}

// retries decides when and where the attempts of one call start. It is reused, with its timer, channel and buffers.
type retries struct {
	pool *pool
	callTerms
	timeout    time.Duration
	uploadTime time.Duration
	attempts   attempts
	timer      *time.Timer

	// now is when the call last woke. It next wakes with a result, with wake, or at stallsAt.
	now      time.Time
	wake     <-chan struct{}
	stallsAt time.Time

	running int
	// latest is the connection of the attempt that the call waits for, or nil if another is due.
	latest *connection
	// latestSent is when that attempt's request has probably arrived, and latestBytes is the last sample of its input.
	latestSent  time.Time
	latestBytes int64
	wasOverdue  bool
	// tried has the connections of this round. The next attempt waits until notBefore.
	tried     []*connection
	notBefore time.Time
	rounds    int
	setbacks  int

	// The call is over once it has a response or a failure.
	response     any
	failure      *Error
	lastFailure  *Error
	mayBeApplied bool
}

// await returns true when the call is over, or false at the limit, unless that is zero.
func (r *retries) await(ctx context.Context, limit time.Time) bool {
	for r.response == nil && r.failure == nil {
		if len(r.attempts.results) > 0 {
			r.receive(ctx, <-r.attempts.results)
			continue
		}
		// The end of a connection also signals that of the client, and each channel has a cost.
		var closed <-chan struct{}
		if r.latest == nil || r.wake == nil {
			closed = r.pool.ctx.Done()
		}
		r.timer.Reset(time.Until(earliest(earliest(r.stallsAt, r.deadline), limit)))
		select {
		case result := <-r.attempts.results:
			r.receive(ctx, result)
			continue
		case <-r.wake:
			r.latest = nil
		case <-r.timer.C:
			if now := time.Now(); !now.Before(r.stallsAt) {
				r.stalled()
			} else if !limit.IsZero() && now.Before(r.deadline) {
				return false
			}
		case <-ctx.Done():
		case <-closed:
		}
		r.now = time.Now()
		r.advance(ctx)
	}
	return true
}

// advance ends the call or starts an attempt, if either is due, and decides what to wait for.
func (r *retries) advance(ctx context.Context) {
	if cause := r.interruption(ctx); cause != nil {
		if r.lastFailure == nil {
			r.lastFailure, _ = r.pool.outage()
		}
		r.failure = interrupted(cause, r.lastFailure)
		return
	}
	r.wake = nil
	if r.latest == nil && !r.now.Before(r.notBefore) {
		r.wake, r.failure = r.startNext(ctx)
	}
	wait := stallTime
	if r.latest == nil {
		wait = min(wait, r.timeout/4)
		if pause := r.notBefore.Sub(r.now); pause > 0 {
			wait = pause
		}
	} else if upload := r.latestSent.Sub(r.now); upload > stallTime/10 {
		wait += upload
	} else {
		r.wake = r.latest.usable.Done()
	}
	r.stallsAt = r.now.Add(wait)
}

// interruption returns why the call must stop, or nil.
func (r *retries) interruption(ctx context.Context) error {
	if r.pool.ctx.Err() != nil {
		return ErrClosed
	}
	if ctx.Err() == nil && !r.now.Before(r.deadline) {
		return context.DeadlineExceeded
	}
	return ctx.Err()
}

// receive takes the result of an attempt while the call is running.
func (r *retries) receive(ctx context.Context, result attemptResult) {
	if result.response != nil {
		result.conn.users.Done()
		r.record(result)
		return
	}
	r.now = time.Now()
	isRunning := r.interruption(ctx) == nil
	if result.failure == nil && isRunning {
		r.attempts.start(ctx, result.conn, result.resendOn, r.now, r.running == 1)
		return
	}
	result.conn.users.Done()
	if r.record(result); isRunning && !r.shouldRetry(result) {
		r.failure = result.failure
		return
	}
	r.advance(ctx)
}

// startNext starts an attempt, or ends the round. It returns a channel to wait on, or an error that ends the call.
func (r *retries) startNext(ctx context.Context) (<-chan struct{}, *Error) {
	conn, changed := r.pool.pick(r.kind, r.tried, r.now.Sub(r.start) < r.timeout/2)
	if conn != nil {
		r.tried = append(r.tried, conn)
		r.latest, r.latestSent, r.latestBytes = conn, r.now.Add(r.uploadTime), conn.received.Load()
		r.running++
		route := sharedRoute
		if r.wasOverdue {
			// Behind a proxy, the stream may lead to a frozen node while unary calls reach others.
			route = unaryRoute
		}
		r.attempts.start(ctx, conn, route, r.now, r.running == 1)
		return nil, nil
	}
	if r.running == 0 {
		if r.setbacks >= maxSetbacks {
			return nil, r.lastFailure
		}
		if failure, isMisconfigured := r.pool.outage(); isMisconfigured {
			return nil, failure
		}
	}
	if len(r.tried) > 0 {
		r.tried, r.notBefore = nil, time.Now().Add(min(backoff(r.rounds), stallTime))
		r.rounds++
	}
	return changed, nil
}

func (r *retries) record(result attemptResult) {
	r.running--
	if result.failure == nil {
		r.response = cmp.Or(r.response, result.response)
		return
	}
	r.pool.report(r.kind, result.conn, result.failure)
	applied := result.failure.Metadata["applied"]
	isRefused := applied == "no" || applied == "" && (result.failure.Is(ErrInvalid) || result.failure.Is(ErrDenied))
	r.mayBeApplied = r.mayBeApplied || result.wasSent && !isRefused
	// A node's reason says more than a lost connection or a deadline.
	if result.failure.Reason != "" || r.lastFailure == nil {
		r.lastFailure = result.failure
	}
}

func (r *retries) shouldRetry(result attemptResult) bool {
	failure := result.failure
	if !failure.isRetryable() {
		return false
	}
	if result.conn == r.latest {
		r.latest = nil
	}
	// An outage that has outlasted the whole timeout is unlikely to end within it. One node's may be its own,
	// unless the others are unreachable.
	leaderless, _ := strconv.Atoi(failure.Metadata["leaderless_ms"])
	isHopeless := time.Duration(leaderless)*time.Millisecond > r.timeout && len(r.tried)+r.pool.unreachable() > 1
	switch {
	case failure.Is(ErrOverloaded):
		r.setbacks++
		r.notBefore = time.Now().Add(failure.RetryAfter + backoff(0))
		return r.running > 0 || r.setbacks < maxSetbacks && r.notBefore.Sub(r.start) < r.timeout
	case failure.isUnexplained() || isHopeless:
		r.setbacks++
	case failure.isNodeFault() && leaderless == 0:
		// This node expects a leader soon, whatever others have reported.
		r.setbacks = 0
	}
	return true
}

// stalled probes the nodes, and makes another attempt due if the latest is overdue.
func (r *retries) stalled() {
	r.pool.probe()
	if r.latest == nil {
		return
	}
	before := r.latestBytes
	r.latestBytes = r.latest.received.Load()
	isDownloading := r.latestBytes-before > downloadBytes
	if !r.wasOverdue && !isDownloading && time.Since(r.latestSent) >= min(overdueTime, r.timeout/2) {
		r.latest, r.wasOverdue = nil, true
	}
}

// earliest ignores a limit that is zero.
func earliest(t, limit time.Time) time.Time {
	if limit.IsZero() || t.Before(limit) {
		return t
	}
	return limit
}
