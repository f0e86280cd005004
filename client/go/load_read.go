package holdfast

import (
	"context"
	"time"
)

// read reads the key. If it stops waiting for the response, the result has errNoResponse, and the channel delivers the
// real one.
func (c *caller) read(ctx context.Context, halfway time.Time) (Result, <-chan Result) {
	client, key, reads := c.client, c.key, &c.client.loads.reads
	if failure, _ := client.pool.outage(); failure != nil {
		// There is no connection to send a read on.
		client.pool.probe()
		return Result{Err: failure}, nil
	}
	isOutage, isProbe := reads.begin()
	if !isOutage && halfway.IsZero() {
		return recordedGet(ctx, client, key), nil
	}
	results := make(chan Result, 1)
	if isProbe {
		client.tasks.spawn(func() {
			defer reads.endProbe()
			probing, cancel := client.detach(ctx)
			defer cancel()
			defer context.AfterFunc(client.tasks.closing, cancel)()
			results <- recordedGet(probing, client, key)
		})
	} else {
		go func() { results <- recordedGet(ctx, client, key) }()
	}
	var waited <-chan time.Time
	if isOutage {
		waited = time.After(briefWait)
	}
	select {
	case result := <-results:
		return result, nil
	case <-waited:
	case <-at(halfway):
	case <-ctx.Done():
	}
	return Result{Err: errNoResponse}, results
}

func recordedGet(ctx context.Context, client *Client, key string) Result {
	start := time.Now()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// A Get would wait its whole timeout for a node to return.
	defer time.AfterFunc(reconnectWait, func() {
		if failure, _ := client.pool.outage(); failure != nil {
			cancel(errNoResponse)
		}
	}).Stop()
	entry, err := client.Get(ctx, key)
	if err != nil && context.Cause(ctx) == errNoResponse {
		// The pool remembers this outage, and notices its end.
		return Result{Err: errNoResponse}
	}
	client.loads.reads.record(err, start)
	return Result{entry, err}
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
