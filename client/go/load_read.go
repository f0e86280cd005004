package holdfast

import (
	"context"
	"time"
)

// loadNear sets the result and returns true if the near cache has a hit. Its entries are never due for a refresh.
func (c *Client) loadNear(ctx context.Context, key string, acceptsNotFound bool, result *Result) bool {
	return c.usesNear(ctx, nil) && c.pool.near.get(key, c.session, result) && (result.Err == nil || acceptsNotFound)
}

// read reads the key. If it stops waiting for the response, the result has errNoResponse, and the channel delivers the
// real one. The caller must call stopRead when it has no more use for that.
func (c *caller) read(halfway time.Time) (Result, <-chan Result) {
	client, key, reads := c.client, c.key, &c.client.loads.reads
	if failure, _ := client.pool.outage(); failure != nil {
		// There is no connection to send a read on.
		client.pool.probe()
		return Result{Err: failure}, nil
	}
	isOutage, isProbe := reads.begin()
	if isOutage {
		return c.readInOutage(isProbe, halfway)
	}
	// Most reads end here, and need no context or goroutine of their own.
	get := startLoadRead(c.ctx, client, key)
	if get.call.await(c.ctx, earliest(get.start.Add(reconnectWait), halfway)) {
		return record(get, get.result(c.ctx)), nil
	}
	ctx := c.readContext(get.start)
	if halfway.IsZero() {
		return finishRead(ctx, get), nil
	}
	results := make(chan Result, 1)
	go func(get runningGet) { results <- finishRead(ctx, get) }(get)
	return awaitRead(ctx, results, halfway)
}

func (c *caller) readInOutage(isProbe bool, halfway time.Time) (Result, <-chan Result) {
	client, key, start := c.client, c.key, time.Now()
	ctx, results := c.readContext(start), make(chan Result, 1)
	if isProbe {
		client.tasks.spawn(func() {
			defer client.loads.reads.endProbe()
			probing, cancel := client.detach(ctx)
			defer cancel()
			defer context.AfterFunc(client.tasks.closing, cancel)()
			results <- finishRead(probing, startLoadRead(probing, client, key))
		})
	} else {
		go func() { results <- finishRead(ctx, startLoadRead(ctx, client, key)) }()
	}
	return awaitRead(ctx, results, earliest(start.Add(briefWait), halfway))
}

// readContext returns the context of a read that may continue in the background.
func (c *caller) readContext(start time.Time) (ctx context.Context) {
	ctx, c.stopRead = context.WithDeadline(c.ctx, start.Add(c.client.pool.config.Timeout))
	return ctx
}

func awaitRead(ctx context.Context, results <-chan Result, limit time.Time) (Result, <-chan Result) {
	select {
	case result := <-results:
		return result, nil
	case <-at(limit):
	case <-ctx.Done():
	}
	return Result{Err: errNoResponse}, results
}

func startLoadRead(ctx context.Context, client *Client, key string) runningGet {
	terms, request := client.pool.termsOf(ctx, readCall), client.readRequest(nil)
	terms.deadline = earliest(terms.deadline, terms.start.Add(client.pool.config.Timeout))
	terms.isTracked, request.Key = client.usesNear(ctx, nil), []byte(key)
	return client.startGet(ctx, terms, request)
}

func finishRead(ctx context.Context, get runningGet) Result {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// A Get would wait its whole timeout for a node to return.
	limit := time.AfterFunc(reconnectWait-time.Since(get.start), func() {
		if failure, _ := get.client.pool.outage(); failure != nil {
			cancel(errNoResponse)
		}
	})
	defer limit.Stop()
	result := get.result(ctx)
	if result.Err != nil && context.Cause(ctx) == errNoResponse {
		// The pool remembers this outage, and notices its end.
		return Result{Err: errNoResponse}
	}
	return record(get, result)
}

func record(get runningGet, result Result) Result {
	get.client.loads.reads.record(result.Err, get.start)
	return result
}

// halfwayToDeadline returns the zero time if the context has no deadline.
func halfwayToDeadline(ctx context.Context) time.Time {
	deadline, ok := ctx.Deadline()
	if !ok {
		return time.Time{}
	}
	return deadline.Add(-time.Until(deadline) / 2)
}

// at returns a channel that receives once at the given time, or never if that is zero.
func at(t time.Time) <-chan time.Time {
	if t.IsZero() {
		return nil
	}
	return time.After(time.Until(t))
}
