package holdfast

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
)

const (
	// openTime limits the opening of a stream on one carrier. No call waits for it.
	openTime = 3 * time.Second
	// reopenInterval is the least time between two streams of a lane.
	reopenInterval = 500 * time.Millisecond
	// pingTime is how long a stream may leave a ping unanswered while its socket receives something else.
	pingTime = 10 * time.Second
)

// route says how an attempt reaches its node. The first two are the lanes of a connection.
type route int

const (
	// sharedRoute carries small requests and small replies.
	sharedRoute route = iota
	// bulkRoute repeats the reads whose replies were too large for that.
	bulkRoute
	unaryRoute
)

// lane opens an Exchange stream when a call asks for one. While it has none, calls are unary.
type lane struct {
	pool *pool
	conn *connection
	// valueBytesMax is the limit of each reply, or 0.
	valueBytesMax uint64

	current   atomic.Pointer[exchange]
	isRunning atomic.Bool
	isPinging atomic.Bool
	// failures counts the consecutive runs that opened no stream. It belongs to run.
	failures int
}

// stream returns the open stream, or nil. The caller must be a user of the connection.
func (l *lane) stream() *exchange {
	current := l.current.Load()
	if current == nil && l.isRunning.CompareAndSwap(false, true) {
		l.pool.spawn(l.run)
	}
	return current
}

// run opens a stream on the best carrier, and returns once the lane may open the next.
func (l *lane) run() {
	defer l.isRunning.Store(false)
	stream := l.openUpgraded()
	isUpgraded := stream != nil
	if !isUpgraded {
		stream = l.open(openGRPC)
	}
	if stream == nil {
		sleep(l.conn.usable, retryPause(l.failures), nil)
		l.failures++
		return
	}
	opened := time.Now()
	l.failures = 0
	l.current.Store(stream)
	for refusals := 0; !isUpgraded && sleep(stream.usable, retryPause(refusals), nil); refusals++ {
		if upgraded := l.openUpgraded(); upgraded != nil {
			l.current.Store(upgraded)
			stream.retire()
			stream, isUpgraded = upgraded, true
		}
	}
	<-stream.usable.Done()
	l.current.Store(nil)
	stream.retire()
	sleep(l.conn.usable, reopenInterval-time.Since(opened), nil)
}

func (l *lane) openUpgraded() *exchange {
	// Only gRPC can apply these.
	if len(l.pool.config.DialOptions) > 0 {
		return nil
	}
	return l.open(openSocket)
}

// open returns a stream whose node has responded, or nil. If the node refuses the client, a unary call reports why.
func (l *lane) open(openCarrier func(context.Context, *connection, *Config) (carrier, error)) *exchange {
	ctx, closeCarrier := context.WithCancel(l.pool.ctx)
	opening, cancel := context.WithTimeout(l.conn.usable, openTime)
	defer cancel()
	keep := context.AfterFunc(opening, closeCarrier)
	carrier, err := openCarrier(ctx, l.conn, &l.pool.config)
	if err != nil {
		return nil
	}
	var ping outbox
	ping.addEmpty()
	carrier.send(ping.frames)
	// An earlier version cannot hold back large values, which would delay other calls.
	if pong, err := carrier.receive(); err != nil || pong.Version < 1 || pong.Closing || !keep() {
		return nil
	}
	return startExchange(l, carrier, ctx.Done(), closeCarrier)
}

// probe fails the connection if the stream is silent. Behind a load balancer, the health check may reach another node.
func (l *lane) probe() {
	stream := l.current.Load()
	if stream == nil || !l.isPinging.CompareAndSwap(false, true) {
		return
	}
	l.pool.spawn(func() {
		defer l.isPinging.Store(false)
		ctx, cancel := context.WithTimeout(stream.usable, pingTime)
		defer cancel()
		if stream.carrier.meter().awaitSilence(ctx, silenceLimit, stream.ping()) {
			l.conn.fail(&Error{Code: codes.Unavailable, Message: l.conn.node.address + " does not respond"})
		} else if ctx.Err() != nil {
			stream.retire()
		}
	})
}

// retryPause doubles from about 2 s to 2 minutes.
func retryPause(failures int) time.Duration {
	return 80 * backoff(failures)
}
