package holdfast

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
)

// maxMessageBytes is the nodes' limit in both directions.
const maxMessageBytes = 10 << 20

const userAgent = "holdfast-go/" + Version

// Shuffling lets a new connection leave a silent address of a DNS name that has several.
const serviceConfig = `{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}`

// connection is a gRPC channel to one address, and the Exchange streams beside it. A failed connection gets no new
// attempts, and stays open for its users.
type connection struct {
	*grpc.ClientConn
	node *node
	// usable ends when the connection fails, its node is removed, or the client is closed.
	usable context.Context
	fail   context.CancelCauseFunc
	users  sync.WaitGroup
	lanes  [unaryRoute]lane
	// resolved is the IP address and port that the channel has last reached.
	resolved atomic.Pointer[string]
	// received counts the bytes of all sockets, and heard follows the channel's. They tell a slow link from a silent node.
	received atomic.Int64
	heard    meter
}

func dial(ctx context.Context, p *pool, n *node) (*connection, error) {
	c, config := &connection{node: n}, &p.config
	c.lanes = [...]lane{sharedRoute: {pool: p, conn: c, valueBytesMax: maxSharedBytes}, bulkRoute: {pool: p, conn: c}}
	transport := insecure.NewCredentials()
	if config.TLS != nil {
		transport = credentials.NewTLS(config.TLS)
	}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithContextDialer(c.open),
		grpc.WithUserAgent(userAgent),
		grpc.WithDisableServiceConfig(),
		grpc.WithDefaultServiceConfig(serviceConfig),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessageBytes)),
		// grpc-go pings too rarely for failover. This only keeps idle connections open, and clears dead ones.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 30 * time.Second, PermitWithoutStream: true}),
	}
	if config.AuthToken != "" {
		options = append(options, grpc.WithPerRPCCredentials(bearerToken(config.AuthToken)))
	}
	var err error
	if c.ClientConn, err = grpc.NewClient("dns:///"+n.address, append(options, config.DialOptions...)...); err != nil {
		return nil, err
	}
	c.usable, c.fail = context.WithCancelCause(ctx)
	return c, nil
}

// check runs a gRPC health check. It gives up once the connection has received nothing for the given time, so a
// response that is queued behind a large value still counts.
func (c *connection) check(silence time.Duration) *Error {
	ctx, cancel := context.WithCancel(c.usable)
	defer cancel()
	go func() {
		defer cancel()
		c.heard.awaitSilence(ctx, silence, nil)
	}()
	response, err := grpc_health_v1.NewHealthClient(c).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
	switch failure := fromStatus(err); {
	case response.GetStatus() == grpc_health_v1.HealthCheckResponse_NOT_SERVING:
		return &Error{Code: codes.Unavailable, Reason: "NOT_READY", Message: c.node.address + " is not ready"}
	case err != nil && ctx.Err() != nil:
		return &Error{Code: codes.Unavailable, Message: c.node.address + " does not respond"}
	case failure.Code == codes.Unavailable:
		return failure
	}
	// Any other error is a response, for example from a proxy that does not route health checks.
	return nil
}

func (c *connection) open(ctx context.Context, address string) (net.Conn, error) {
	socket, err := c.openMetered(ctx, address, &c.heard)
	if err == nil {
		c.resolved.Store(&address)
	}
	return socket, err
}

func (c *connection) openMetered(ctx context.Context, address string, heard *meter) (net.Conn, error) {
	socket, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	heard.record()
	return meteredSocket{socket, c, heard}, nil
}

// meter has the time at which a socket last received something.
type meter struct{ sinceProcessStart atomic.Int64 }

func (m *meter) record() { m.sinceProcessStart.Store(int64(time.Since(processStart))) }

// awaitSilence returns true once nothing has been received for the given time, counted from now at the earliest. It
// returns false if the context ends or the channel is closed first.
func (m *meter) awaitSilence(ctx context.Context, silence time.Duration, answered <-chan struct{}) bool {
	for left := silence; left > 0; left = silence - time.Since(processStart) + time.Duration(m.sinceProcessStart.Load()) {
		select {
		case <-time.After(left):
		case <-answered:
			return false
		case <-ctx.Done():
			return false
		}
	}
	return true
}

type meteredSocket struct {
	net.Conn
	owner *connection
	heard *meter
}

func (s meteredSocket) Read(buffer []byte) (int, error) {
	n, err := s.Conn.Read(buffer)
	if n > 0 {
		s.heard.record()
		s.owner.received.Add(int64(n))
	}
	return n, err
}

type bearerToken string

func (t bearerToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(t)}, nil
}

// RequireTransportSecurity is false because Config.TLS alone decides, for endpoints and discovered members alike.
func (bearerToken) RequireTransportSecurity() bool { return false }
