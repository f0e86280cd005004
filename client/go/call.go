package holdfast

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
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

// call sends a request to the best node, and to the next one whenever an attempt fails or its node fails a probe.
// Attempts keep running until the call ends, and the first response wins. The context must have a deadline.
func call[Request proto.Message, Response any](
	ctx context.Context, p *pool, kind callKind, send method[Request, Response], request Request,
) (Response, error) {
	var none Response
	size := proto.Size(request)
	if size > maxMessageBytes {
		message := fmt.Sprintf("the request has %d bytes, and the limit is %d", size, maxMessageBytes)
		return none, &Error{Code: codes.ResourceExhausted, Reason: "TOO_LARGE", Message: message}
	}
	deadline, _ := ctx.Deadline()
	r := retries{pool: p, kind: kind, start: time.Now(), timeout: time.Until(deadline)}
	r.uploadTime = min(time.Duration(size)*uploadTimePerByte, r.timeout/2)

	attempts, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan attemptResult)
	failure := r.run(ctx, results, func(conn *connection) {
		var reached peer.Peer
		response, err := send(pb.NewCacheServiceClient(conn), attempts, request, grpc.Peer(&reached))
		conn.users.Done()
		result := attemptResult{conn: conn, response: response, wasSent: reached.Addr != nil}
		if err != nil {
			result.failure = fromStatus(err)
		}
		results <- result
	})
	cancel()
	for r.running > 0 {
		r.record(<-results)
	}
	if r.response != nil {
		return r.response.(Response), nil
	}
	// The cluster remembers the outcome of a request ID, so a conflict is also the outcome of any earlier attempt.
	final := *failure
	final.isOutcomeUnknown = kind == writeCall && r.mayBeApplied && !final.Is(ErrConflict)
	return none, &final
}

type attemptResult struct {
	conn     *connection
	response any
	failure  *Error
	wasSent  bool
}

// retries decides when and where the attempts of one call start.
type retries struct {
	pool       *pool
	kind       callKind
	start      time.Time
	timeout    time.Duration
	uploadTime time.Duration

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

	response     any
	lastFailure  *Error
	mayBeApplied bool
}

// run returns nil once an attempt has succeeded.
func (r *retries) run(ctx context.Context, results <-chan attemptResult, attempt func(*connection)) *Error {
	timer := time.NewTimer(stallTime)
	defer timer.Stop()
	for {
		if cause := r.pool.interruption(ctx); cause != nil {
			if r.lastFailure == nil {
				r.lastFailure, _ = r.pool.outage()
			}
			return interrupted(cause, r.lastFailure)
		}
		var wake <-chan struct{}
		wait := stallTime
		if r.latest == nil && !time.Now().Before(r.notBefore) {
			var failure *Error
			if wake, failure = r.startNext(attempt); failure != nil {
				return failure
			}
		}
		if r.latest == nil {
			wait = min(wait, r.timeout/4)
			if pause := time.Until(r.notBefore); pause > 0 {
				wait = pause
			}
		} else if upload := time.Until(r.latestSent); upload > stallTime/10 {
			wait += upload
		} else {
			wake = r.latest.usable.Done()
		}

		timer.Reset(wait)
		select {
		case result := <-results:
			if r.record(result); r.response != nil {
				return nil
			}
			if r.pool.interruption(ctx) == nil && !r.shouldRetry(result) {
				return result.failure
			}
		case <-wake:
			r.latest = nil
		case <-timer.C:
			r.stalled()
		case <-ctx.Done():
		case <-r.pool.ctx.Done():
		}
	}
}

// startNext starts an attempt, or ends the round. It returns a channel to wait on, or an error that ends the call.
func (r *retries) startNext(attempt func(*connection)) (<-chan struct{}, *Error) {
	conn, changed := r.pool.pick(r.kind, r.tried, time.Since(r.start) < r.timeout/2)
	if conn != nil {
		r.tried = append(r.tried, conn)
		r.latest, r.latestSent, r.latestBytes = conn, time.Now().Add(r.uploadTime), conn.received.Load()
		r.running++
		go attempt(conn)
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
		r.response = result.response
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
