package holdfast

import (
	"cmp"
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "holdfast/v1"
)

// leaseRenewal is how long a lease lasts without a renewal, and so how long a dead holder blocks its key.
const leaseRenewal = 5 * time.Second

// lease is a lease that a loader has won. Its owner must call complete, fail or abandon.
type lease struct {
	*loader
	id         uint64
	renewEvery time.Duration
}

// requestLease requests the lease, and returns it if it is won. With nodeWaits, the node first waits for another holder's
// value, for as long as the key's policy allows.
//
// It gives up with errNoResponse once hurried is closed and the cluster has had twice its usual time, or a slow link would
// never fill the cache. During an outage, hurried or briefWait is enough. With a nil channel, it waits for the response.
// The request always continues, and abandons a late lease.
func requestLease(ctx context.Context, l *loader, nodeWaits bool, hurried <-chan struct{}) (*lease, *pb.GetResponse, error) {
	client, leases := l.client, &l.client.loads.leases
	isOutage, isProbe := leases.begin()
	if isOutage && !isProbe {
		return nil, nil, errNoResponse
	}
	replies, left := make(chan leaseReply), make(chan struct{})
	defer close(left)
	isSent := client.tasks.spawn(func() {
		reply := sendLeaseRequest(ctx, l, nodeWaits, isProbe)
		select {
		case replies <- reply:
		case <-left:
			if reply.held != nil {
				reply.held.abandon(ctx, &outcome{})
			}
		}
	})
	if !isSent {
		return nil, nil, interrupted(ErrClosed, nil)
	}
	var giveUp <-chan struct{}
	patience := max(briefWait, 2*time.Duration(client.loads.grantTime.Load()))
	if isProbe {
		giveUp, patience = hurried, briefWait
	}
	for waited := time.After(patience); ; {
		select {
		case reply := <-replies:
			return reply.held, reply.response, reply.err
		case <-waited:
			if giveUp != nil {
				return nil, nil, errNoResponse
			}
			giveUp = hurried
		case <-giveUp:
			return nil, nil, errNoResponse
		case <-ctx.Done():
			return nil, nil, interrupted(ctx.Err(), nil)
		}
	}
}

type leaseReply struct {
	held     *lease
	response *pb.GetResponse
	err      error
}

func sendLeaseRequest(ctx context.Context, l *loader, nodeWaits, isProbe bool) leaseReply {
	client, leases := l.client, &l.client.loads.leases
	ctx, cancel := client.detach(ctx)
	defer cancel()
	if isProbe {
		defer leases.endProbe()
		// Close waits for a request that may win a lease, but a probe is unlikely to.
		defer context.AfterFunc(client.tasks.closing, cancel)()
	}
	onMiss := pb.FetchOnMiss_FETCH_ON_MISS_ASYNC
	if nodeWaits {
		onMiss = pb.FetchOnMiss_FETCH_ON_MISS_SYNC
	}
	start := time.Now()
	response, err := client.startGet(ctx, client.pool.termsOf(ctx, writeCall), &pb.GetRequest{
		Key: []byte(l.key), Token: client.session.token(), FetchOnMiss: onMiss,
		Lease: true, LeaseTimeout: durationpb.New(l.leaseTimeout), LeaseRenewal: durationpb.New(leaseRenewal),
		AcceptNotFound: l.acceptsNotFound, RequestId: &pb.RequestId{Client: randomClientID(), Seq: 1},
	}).response(ctx)
	reply := leaseReply{response: response, err: err}
	switch granted := response.GetLease(); granted.GetState() {
	case pb.LeaseState_LEASE_STATE_WON:
		reply.held = &lease{loader: l, id: granted.Id, renewEvery: time.Duration(granted.RenewInMs) * time.Millisecond}
		if !nodeWaits {
			client.loads.grantTime.Store(int64(time.Since(start)))
		}
	case pb.LeaseState_LEASE_STATE_UNAVAILABLE:
		err = errNoResponse
	}
	leases.record(err, start)
	return reply
}

// renew returns when the lease is lost or the context ends. A failed renewal is not a loss.
func (l *lease) renew(ctx context.Context) {
	ticker := time.NewTicker(l.renewEvery)
	defer ticker.Stop()
	request := &pb.GetRequest{Key: []byte(l.key), Lease: true, LeaseRenewal: durationpb.New(leaseRenewal), RenewLeaseId: l.id}
	for {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
		// The timeout keeps the next renewal on time.
		attempt, cancel := context.WithTimeout(ctx, l.renewEvery)
		response, _ := call(attempt, l.client.pool, l.client.pool.termsOf(attempt, writeCall), pb.CacheServiceClient.Get, request)
		cancel()
		if response.GetLease().GetState() == pb.LeaseState_LEASE_STATE_HELD {
			return
		}
	}
}

// complete stores a result, even if no caller waits any more. Like fail and abandon, it adds what the cluster reported
// to the result.
func (l *lease) complete(ctx context.Context, request *pb.CompleteLeaseRequest, result *outcome) {
	response, err := l.sendCompletion(ctx, request)
	if err == nil {
		result.token = response.Token
		result.entry.Version, result.entry.Replica, result.entry.Token = response.Version, response.Replica, tokenOf(response.Token)
		if response.Stale {
			result.markOvertaken()
			result.markStale()
		}
		return
	}
	l.warn("cannot store a loaded value", err)
	if reason := unstorableReason(err); reason != "" {
		l.removeOldValue(ctx, reason, result)
	} else {
		l.endAfter(ctx, err, result)
	}
}

// removeOldValue ends the lease of a result that was refused. The old value would be served for its whole stale window.
func (l *lease) removeOldValue(ctx context.Context, reason string, result *outcome) {
	request := expiredCompletion()
	request.UnstorableReason = reason
	response, err := l.sendCompletion(ctx, request)
	if err != nil {
		l.endAfter(ctx, err, result)
	} else if result.token = response.Token; response.Stale {
		result.markOvertaken()
	}
}

// endAfter ends the lease after its completion has failed with err.
func (l *lease) endAfter(ctx context.Context, err error, result *outcome) {
	switch {
	case reasonOf(err) == "LEASE_LOST":
		result.markOvertaken()
	case isUnserved(err):
		// The callers must not wait for a second timeout.
		l.client.tasks.spawn(func() { l.abandon(ctx, &outcome{}) })
	default:
		l.abandon(ctx, result)
	}
}

// fail starts the key's backoff, and keeps the result's error for as long as that lasts.
func (l *lease) fail(ctx context.Context, result *outcome) {
	keepFor := l.client.loads.errors.record(l.key, result.err)
	switch response := l.sendAbandonment(ctx, true, result); {
	case response == nil:
		// The backoff may have begun.
	case !response.Existed:
		keepFor(0)
	case response.BackoffMs != nil:
		keepFor(time.Duration(*response.BackoffMs) * time.Millisecond)
	}
}

// abandon lets the next client load the value at once.
func (l *lease) abandon(ctx context.Context, result *outcome) {
	l.sendAbandonment(ctx, false, result)
}

func (l *lease) sendCompletion(ctx context.Context, request *pb.CompleteLeaseRequest) (*pb.CompleteLeaseResponse, error) {
	ctx, cancel := l.client.detach(ctx)
	defer cancel()
	request.Key, request.LeaseId = []byte(l.key), l.id
	return write(ctx, l.client, pb.CacheServiceClient.CompleteLease, request, &request.RequestId)
}

func (l *lease) sendAbandonment(ctx context.Context, hasFailed bool, result *outcome) *pb.AbandonLeaseResponse {
	ctx, cancel := l.client.detach(ctx)
	defer cancel()
	request := &pb.AbandonLeaseRequest{Key: []byte(l.key), LeaseId: l.id, Failed: hasFailed}
	response, err := write(ctx, l.client, pb.CacheServiceClient.AbandonLease, request, &request.RequestId)
	if result.token = response.GetToken(); err == nil && (response.Stale || !response.Existed) {
		result.markOvertaken()
	}
	return response
}

// expiredCompletion returns a request that removes the old value.
func expiredCompletion() *pb.CompleteLeaseRequest {
	return &pb.CompleteLeaseRequest{
		ExpiresAt: timestamppb.New(time.Unix(1, 0)), StaleWhileRevalidate: durationpb.New(0), StaleIfError: durationpb.New(0),
	}
}

// unstorableReason returns why a completion's result was refused, or "" if its failure has nothing to do with the result.
func unstorableReason(err error) string {
	switch reason := reasonOf(err); {
	case reason == "LEASE_LOST", isUnserved(err), errors.Is(err, ErrDenied):
		return ""
	case errors.Is(err, ErrInvalid):
		return cmp.Or(reason, "INVALID_FIELD")
	default:
		return cmp.Or(reason, "UNKNOWN")
	}
}
