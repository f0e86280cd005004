// Package holdfast is a client for Holdfast, a replicated cache.
//
// A [Client] reads from the nodes of its region, fails over to the others, and returns when they recover. It retries
// every call until its deadline. Writes carry a request ID, so the cluster applies each at most once.
package holdfast

import (
	"cmp"
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
)

// Version is the version of this module.
const Version = "0.2.0"

// Config configures a [Client]. Only Endpoints is required.
type Config struct {
	// Endpoints are the host:port addresses of nodes or of a load balancer, in order of preference.
	Endpoints []string
	// Region makes the client prefer the nodes with this node.region. It implies Discover.
	Region string
	// Discover makes the client follow the member list, and use the other members when the endpoints fail.
	Discover bool
	// TLS encrypts all connections. Set its ServerName if the certificates do not name the nodes' addresses.
	TLS *tls.Config
	// AuthToken is sent with every call as a bearer token. Without TLS, it is sent in clear text.
	AuthToken string
	// Timeout limits a call whose context has no deadline, including its retries. Defaults to 5 seconds.
	Timeout time.Duration
	// Logger receives the failures that no call returns. Defaults to [slog.Default].
	Logger *slog.Logger
	// NearCache keeps results in the client's memory. It is off if nil, and &NearCache{} has the defaults.
	NearCache *NearCache
	// DialOptions are added to every connection, for example for tracing. Only gRPC can apply them, so calls are then
	// unary RPCs, which cost several times the CPU. The reads that a NearCache may keep use a streaming RPC instead.
	DialOptions []grpc.DialOption
}

// Client is a session with a cluster: its reads see its earlier reads and writes, on any node. It is safe for
// concurrent use.
type Client struct {
	pool    *pool
	ids     *requestIDs
	tasks   *tasks
	loads   *loadState
	session *session
}

// New returns a client that connects in the background. It fails only if the configuration is invalid.
func New(config Config) (*Client, error) {
	if len(config.Endpoints) == 0 {
		return nil, invalid("Config.Endpoints is empty; add at least one host:port")
	}
	for _, endpoint := range config.Endpoints {
		if !isAddress(endpoint) {
			return nil, invalid("the endpoint %q is not host:port", endpoint)
		}
	}
	if strings.ContainsFunc(config.AuthToken, func(r rune) bool { return r < ' ' || r > '~' }) {
		return nil, invalid("Config.AuthToken has a character that HTTP headers do not allow, such as a line break")
	}
	if config.Timeout < 0 {
		return nil, invalid("Config.Timeout is %v; use a positive duration, or 0 for the default", config.Timeout)
	}
	if near := config.NearCache; near != nil {
		config.NearCache = &NearCache{cmp.Or(near.MaxBytes, 64<<20), cmp.Or(near.MaxStaleness, 2*time.Second)}
		if near.MaxBytes < 0 {
			return nil, invalid("NearCache.MaxBytes is %d; use a positive size, or 0 for the default", near.MaxBytes)
		}
		if config.NearCache.MaxStaleness < minStaleness {
			return nil, invalid("NearCache.MaxStaleness is %v; use at least %v, or 0 for the default", near.MaxStaleness, minStaleness)
		}
	}
	config.Timeout = cmp.Or(config.Timeout, 5*time.Second)
	config.Logger = cmp.Or(config.Logger, slog.Default())
	config.TLS = config.TLS.Clone()
	return &Client{pool: newPool(config), ids: newRequestIDs(), tasks: newTasks(), loads: &loadState{}, session: newSession()}, nil
}

// Close cancels running loads, releases their leases and closes the connections, for all sessions of the client.
// It waits for background refreshes to return. Calls in flight and later calls fail with [ErrClosed].
func (c *Client) Close() error {
	// An unreachable cluster must not delay a shutdown. Its leases expire by themselves.
	limit := time.AfterFunc(2*time.Second, c.pool.cancel)
	defer limit.Stop()
	c.tasks.close()
	c.loads.errors.forgetAll()
	c.pool.cancel()
	c.pool.goroutines.Wait()
	return nil
}

// withTimeout applies the default timeout to a context without a deadline.
func (c *Client) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.pool.config.Timeout)
}

// detach returns a context for one request that outlives ctx. It has the values of ctx, and the default timeout.
func (c *Client) detach(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), c.pool.config.Timeout)
}

func isAddress(address string) bool {
	host, port, err := net.SplitHostPort(address)
	number, _ := strconv.Atoi(port)
	return err == nil && host != "" && !strings.ContainsAny(host, "/ ,?#") && 0 < number && number < 1<<16
}
