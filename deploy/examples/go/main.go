// Stores each line of standard input in Holdfast, reads it back and watches the changes.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "example/holdfast/v1"
)

const prefix = "example/go/"
const tokenKey = "holdfast-token-bin"

// A node that is silent for this long counts as failed. A Get that waits for an upstream needs longer.
const attemptTimeout = time.Second
const callTimeout = 15 * time.Second
const retryPause = 100 * time.Millisecond

// A watch leaves a node that is further behind the leader.
const maxLagMs = 2000

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: example SERVICE_CONFIG HOST:PORT,HOST:PORT,...")
	}
	config, err := os.ReadFile(os.Args[1])
	check(err)
	nodes := &cluster{config: string(config), addresses: strings.Split(os.Args[2], ",")}
	nodes.conn = nodes.dial()
	started, changes := make(chan struct{}), make(chan string, 64)
	go watch(nodes, started, changes)
	<-started

	ids := newRequestIDs()
	var token []byte
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		key := []byte(prefix + lines.Text())
		// All attempts carry the same request ID, so the cluster applies the write once.
		set := &pb.SetRequest{Key: key, Value: []byte(lines.Text()), RequestId: ids.begin()}
		var header metadata.MD
		var written *pb.SetResponse
		err := nodes.call(func(ctx context.Context, cache pb.CacheServiceClient, trailer grpc.CallOption) (err error) {
			ctx = metadata.AppendToOutgoingContext(ctx, tokenKey, string(token))
			written, err = cache.Set(ctx, set, grpc.Header(&header), trailer)
			return err
		})
		ids.end(set.RequestId)
		check(err)
		if merged := header.Get(tokenKey); len(merged) > 0 {
			token = []byte(merged[0])
		} else {
			log.Print("the node does not merge session tokens; upgrade it")
			token = written.Token
		}

		// With the token, any node returns every write of this session.
		var read *pb.GetResponse
		check(nodes.call(func(ctx context.Context, cache pb.CacheServiceClient, trailer grpc.CallOption) (err error) {
			read, err = cache.Get(ctx, &pb.GetRequest{Key: key, Token: token}, trailer)
			return err
		}))
		fmt.Printf("read %s\n", read.Answer.Value)
		fmt.Printf("watched %s\n", <-changes)
	}
	check(lines.Err())
}

// cluster holds a channel to all nodes, and replaces it when a node fails. It is safe for concurrent use.
type cluster struct {
	config    string
	addresses []string
	mutex     sync.Mutex
	conn      *grpc.ClientConn
	dialed    time.Time
}

// dial balances calls over the nodes that respond. For a DNS name, dial "dns:///NAME:7400" instead.
func (c *cluster) dial() *grpc.ClientConn {
	var state resolver.State
	for _, address := range c.addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	nodes := manual.NewBuilderWithScheme("static")
	nodes.InitialState(state)
	conn, err := grpc.Dial("static:///holdfast", grpc.WithResolvers(nodes), grpc.WithInsecure(),
		grpc.WithDefaultServiceConfig(c.config),
		// grpc-go pings at most every 10 s, which is enough only for an idle channel.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: 10 * time.Second, Timeout: 2 * time.Second, PermitWithoutStream: true}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(10<<20)))
	check(err)
	return conn
}

func (c *cluster) current() *grpc.ClientConn {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.conn
}

// replace opens a new channel, at most twice a second. Attempts on the old one may finish.
func (c *cluster) replace(failed *grpc.ClientConn) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.conn == failed && time.Since(c.dialed) >= attemptTimeout/2 {
		c.conn, c.dialed = c.dial(), time.Now()
		time.AfterFunc(attemptTimeout, func() { failed.Close() })
	}
}

// call repeats a read, or a write with a request ID, while another node may do better.
func (c *cluster) call(attempt func(context.Context, pb.CacheServiceClient, grpc.CallOption) error) error {
	for deadline := time.Now().Add(callTimeout); ; time.Sleep(retryPause) {
		conn := c.current()
		ctx, cancel := context.WithTimeout(context.Background(), attemptTimeout)
		var trailer metadata.MD
		err := attempt(ctx, pb.NewCacheServiceClient(conn), grpc.Trailer(&trailer))
		cancel()
		if err == nil {
			return nil
		}
		if !isNodeFailure(err, trailer) || time.Now().After(deadline) {
			return fmt.Errorf("%w (reason %v)", err, trailer.Get("holdfast-reason"))
		}
		c.replace(conn)
	}
}

// isNodeFailure reports whether another node may do better. An error without a reason comes from gRPC or a proxy.
func isNodeFailure(err error, trailer metadata.MD) bool {
	if reason := trailer.Get("holdfast-reason"); len(reason) > 0 {
		switch reason[0] {
		case "NO_LEADER", "NO_QUORUM", "BEHIND", "NOT_READY", "ACCESS_CHANGED", "DEADLINE":
			return true
		}
		return false
	}
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Internal, codes.Unknown:
		return true
	}
	return false
}

// requestIDs numbers the writes of one process. It is safe for concurrent use.
type requestIDs struct {
	client    []byte
	mutex     sync.Mutex
	last      uint64
	doneBelow uint64
	inFlight  map[uint64]bool
}

func newRequestIDs() *requestIDs {
	ids := &requestIDs{client: make([]byte, 16), inFlight: map[uint64]bool{}}
	_, err := rand.Read(ids.client)
	check(err)
	return ids
}

// begin returns the next ID. The cluster refuses writes below DoneBelow, so that is the oldest one in flight.
func (ids *requestIDs) begin() *pb.RequestId {
	ids.mutex.Lock()
	defer ids.mutex.Unlock()
	ids.last++
	ids.inFlight[ids.last] = true
	for !ids.inFlight[ids.doneBelow] {
		ids.doneBelow++
	}
	return &pb.RequestId{Client: ids.client, Seq: ids.last, DoneBelow: ids.doneBelow}
}

// end records that a write will not be sent again.
func (ids *requestIDs) end(id *pb.RequestId) {
	ids.mutex.Lock()
	defer ids.mutex.Unlock()
	delete(ids.inFlight, id.Seq)
}

// watch sends the changed keys. If its node fails, it resumes on another from the last token.
func watch(nodes *cluster, started chan<- struct{}, changes chan<- string) {
	request := &pb.WatchRequest{
		Target:           &pb.WatchRequest_Prefix{Prefix: []byte(prefix)},
		ProgressInterval: durationpb.New(attemptTimeout / 4),
	}
	for ; ; time.Sleep(retryPause) {
		conn := nodes.current()
		ctx, cancel := context.WithCancel(context.Background())
		silence := time.AfterFunc(attemptTimeout, cancel)
		stream, err := pb.NewCacheServiceClient(conn).Watch(ctx, request)
		var trailer metadata.MD
		for err == nil {
			var message *pb.WatchResponse
			if message, err = stream.Recv(); err != nil {
				trailer = stream.Trailer()
				break
			}
			silence.Stop()
			if request.Token == nil {
				close(started)
			}
			for _, event := range message.Events {
				changes <- string(event.GetKey())
			}
			request.Token = message.Token
			if message.Replica.GetReplicaLagMs() > maxLagMs {
				err = status.Error(codes.Unavailable, "the node is behind")
			}
			silence.Reset(attemptTimeout)
		}
		silence.Stop()
		cancel()
		if !isNodeFailure(err, trailer) {
			log.Fatal(err)
		}
		log.Printf("resuming the watch: %v", err)
		nodes.replace(conn)
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
