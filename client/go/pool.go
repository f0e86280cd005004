package holdfast

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	pb "holdfast/v1"
)

const (
	// stallTime is how long a call waits for a response before all nodes are probed.
	stallTime = 500 * time.Millisecond
	// silenceLimit is how long a probed connection may receive nothing.
	silenceLimit = time.Second
	// restTime is how long a node that has lost touch with the cluster is the last choice.
	restTime = 2 * time.Second
)

// dialLimits are the silence limits of consecutive new connections. Short ones leave a silent node behind a load
// balancer quickly, and long ones let a slow resolver or link succeed.
var dialLimits = [...]time.Duration{silenceLimit, silenceLimit, silenceLimit, 2 * silenceLimit, 8 * silenceLimit}

// callKind separates the faults of a node: one that cannot reach a leader still serves its region's reads.
type callKind int

const (
	readCall callKind = iota
	writeCall
	watchCall
	callKinds
)

// pool keeps a connection to every known node, and ranks them. Failures never change the ranking, so calls return to a
// node as soon as it passes a health check.
type pool struct {
	config     Config
	ctx        context.Context
	cancel     context.CancelFunc
	goroutines sync.WaitGroup
	// near is nil without a near cache.
	near        *nearCache
	idleRetries sync.Pool

	mutex sync.Mutex
	// nodes has the region's nodes first, then the endpoints, then the other members.
	nodes []*node
	// changed is closed and replaced whenever pick may give another result.
	changed       chan struct{}
	isDiscovering bool
	lastProbe     time.Time
}

type node struct {
	address    string
	isEndpoint bool
	// order is an endpoint's index. It is random for other members, which spreads clients over a region.
	order  int64
	probes chan struct{}
	remove context.CancelFunc

	// The pool's mutex guards the rest.
	isLocal bool
	// isAwaited makes a new client's first calls wait for this node's first health check.
	isAwaited bool
	// conn is nil between connections. failure says why the node is not ready or, without conn, unreachable.
	conn      *connection
	failure   *Error
	restUntil [callKinds]time.Time
}

func newPool(config Config) *pool {
	p := &pool{config: config, changed: make(chan struct{}), isDiscovering: config.Region != ""}
	if config.NearCache != nil {
		p.near = &nearCache{limits: *config.NearCache, byKey: map[string]*nearEntry{}}
	}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	p.update(func() {
		for index, address := range config.Endpoints {
			p.add(&node{address: address, isEndpoint: true, order: int64(index), isAwaited: true})
		}
	})
	if config.Discover || config.Region != "" {
		p.spawn(p.discover)
	}
	return p
}

// pick returns the best connection that is not in tried, and adds a user to it. Without one, it returns a channel that
// signals a change. A patient caller gets none while a new client is still looking for a better node.
func (p *pool) pick(kind callKind, tried []*connection, isPatient bool) (*connection, <-chan struct{}) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	var best *connection
	for _, n := range p.nodes {
		if isPatient && (p.isDiscovering || n.isAwaited) {
			return nil, p.changed
		}
		if n.conn == nil || n.conn.usable.Err() != nil || slices.Contains(tried, n.conn) {
			continue
		}
		if rest := n.restUntil[kind]; n.failure == nil && (rest.IsZero() || time.Until(rest) < 0) {
			best = n.conn
			break
		}
		best = cmp.Or(best, n.conn)
	}
	if best == nil {
		return nil, p.changed
	}
	best.users.Add(1)
	return best, nil
}

// report keeps later calls from meeting the failure of an attempt.
func (p *pool) report(kind callKind, conn *connection, failure *Error) {
	switch {
	case failure.isNodeFault():
		p.mutex.Lock()
		defer p.mutex.Unlock()
		conn.node.restUntil[kind] = time.Now().Add(restTime)
	case failure.Reason == "" && failure.Code == codes.Unavailable:
		conn.fail(failure)
	case failure.Reason == "" && failure.Code == codes.DeadlineExceeded:
		// The deadline may have been shorter than stallTime.
		p.probe()
	}
}

// probe starts a health check of every node. A region's nodes often fail together, and an idle connection does not notice.
func (p *pool) probe() {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if time.Since(p.lastProbe) < stallTime/2 {
		return
	}
	p.lastProbe = time.Now()
	for _, n := range p.nodes {
		select {
		case n.probes <- struct{}{}:
		default:
		}
	}
}

// outage returns the best node's failure if all nodes are unreachable, and whether TLS failed with all of them.
func (p *pool) outage() (failure *Error, isMisconfigured bool) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	isMisconfigured = true
	for _, n := range p.nodes {
		if n.conn != nil || n.failure == nil {
			return nil, false
		}
		failure = cmp.Or(failure, n.failure)
		isMisconfigured = isMisconfigured && strings.Contains(n.failure.Message, "tls: ")
	}
	return failure, isMisconfigured
}

// unreachable returns the number of nodes to which repeated connections have failed.
func (p *pool) unreachable() (count int) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	for _, n := range p.nodes {
		if n.conn == nil && n.failure != nil {
			count++
		}
	}
	return count
}

// interruption returns why a call must stop, or nil.
func (p *pool) interruption(ctx context.Context) error {
	if p.ctx.Err() != nil {
		return ErrClosed
	}
	// gRPC can notice the deadline before the context's timer does.
	if deadline, ok := ctx.Deadline(); ok && ctx.Err() == nil && !time.Now().Before(deadline) {
		return context.DeadlineExceeded
	}
	return ctx.Err()
}

// setMembers replaces the discovered nodes, and ranks all nodes again.
func (p *pool) setMembers(members []*pb.Member) {
	isLocal := map[string]bool{}
	for _, member := range members {
		if isAddress(member.ClientAddress) {
			isLocal[member.ClientAddress] = p.config.Region != "" && member.Region == p.config.Region
		}
	}
	p.update(func() {
		for address, local := range isLocal {
			if !slices.ContainsFunc(p.nodes, func(n *node) bool { return n.address == address }) {
				p.add(&node{address: address, order: 1<<32 + int64(rand.Uint32()), isAwaited: local && p.isDiscovering})
			}
		}
		p.nodes = slices.DeleteFunc(p.nodes, func(n *node) bool {
			var isMember bool
			n.isLocal, isMember = isLocal[n.address]
			if !isMember && !n.isEndpoint {
				n.remove()
				return true
			}
			return false
		})
		slices.SortFunc(p.nodes, func(a, b *node) int { return cmp.Compare(a.rank(), b.rank()) })
		p.isDiscovering = false
	})
}

func (n *node) rank() int64 {
	if n.isLocal {
		return n.order - 1<<34
	}
	return n.order
}

// add needs the mutex.
func (p *pool) add(n *node) {
	var ctx context.Context
	ctx, n.remove = context.WithCancel(p.ctx)
	n.probes = make(chan struct{}, 1)
	p.nodes = append(p.nodes, n)
	p.spawn(func() { p.maintain(ctx, n) })
}

// maintain keeps a checked connection to the node. It replaces a failed one, because a load balancer may give the next
// to another node.
func (p *pool) maintain(ctx context.Context, n *node) {
	publish := func(conn *connection, failure *Error) {
		p.update(func() { n.conn, n.failure, n.isAwaited = conn, failure, false })
	}
	defer publish(nil, nil)
	for failures := 0; ctx.Err() == nil; failures++ {
		conn, err := dial(ctx, p, n)
		if err != nil {
			publish(nil, &Error{Code: codes.Unavailable, Message: err.Error()})
			sleep(ctx, backoff(failures), nil)
			continue
		}
		keepOpen := context.AfterFunc(p.ctx, func() { conn.Close() })
		failure := conn.check(dialLimits[failures%len(dialLimits)])
		if failure == nil {
			failures = 0
			publish(conn, nil)
		}
		for failure == nil {
			select {
			case <-n.probes:
				conn.lanes[sharedRoute].probe()
				conn.lanes[bulkRoute].probe()
				failure = conn.check(silenceLimit)
			case <-conn.usable.Done():
				failure = fromStatus(context.Cause(conn.usable))
			}
		}
		if failure.Reason == "NOT_READY" {
			publish(conn, failure)
			sleep(ctx, backoff(failures), nil)
		}
		// One lost connection, or one silent node behind a load balancer, does not make the address unreachable.
		if failures < 2 {
			publish(nil, nil)
		} else {
			publish(nil, failure)
		}
		conn.fail(failure)
		p.spawn(func() {
			conn.users.Wait()
			keepOpen()
			conn.Close()
		})
		if failure.Reason != "NOT_READY" {
			sleep(ctx, backoff(failures), n.probes)
		}
	}
}

func (p *pool) update(change func()) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	change()
	close(p.changed)
	p.changed = make(chan struct{})
}

func (p *pool) spawn(run func()) {
	p.goroutines.Add(1)
	go func() {
		defer p.goroutines.Done()
		run()
	}()
}

// backoff doubles from 25 ms to 1.6 s, with jitter.
func backoff(failures int) time.Duration {
	limit := 25 * time.Millisecond << min(failures, 6)
	return limit - rand.N(limit/2)
}

// sleep ends early on a signal from wake. It returns false if the context has ended.
func sleep(ctx context.Context, duration time.Duration, wake <-chan struct{}) bool {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-wake:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
