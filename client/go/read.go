package holdfast

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "holdfast/v1"
)

// State is the freshness of an entry.
type State = pb.State

// The states of an entry.
const (
	Fresh        = pb.State_STATE_FRESH          // within its TTL
	Stale        = pb.State_STATE_STALE          // past its TTL, within stale_while_revalidate
	StaleOnError = pb.State_STATE_STALE_ON_ERROR // older still, and no newer value was available
	Negative     = pb.State_STATE_NEGATIVE       // the upstream or a load found no such key
	Placeholder  = pb.State_STATE_PLACEHOLDER    // the first fetch has not finished
	Miss         = pb.State_STATE_MISS           // no value
)

// Entry is the result of reading a key.
type Entry struct {
	Value       []byte
	ContentType string
	State       State
	// Age is the time since the value was fetched or set.
	Age time.Duration
	// Version is what [IfVersion] compares.
	Version uint64
	// Token is the position of the read. A watch [After] it gets every later change. For an entry that has long been in
	// the near cache, the nodes may no longer have them.
	Token Token
	// Answer is the node's full answer, with the remaining TTL and the last error of the upstream.
	Answer *pb.Answer
	// Replica describes the node that served the read: its region and its lag.
	Replica *pb.Replica
	// VerifiedWithin bounds the staleness, if IsVerified: the entry reflects every write that was acknowledged more than
	// this long before it was read. A node that cannot prove its lag gives no bound, and neither does a load function.
	VerifiedWithin time.Duration
	IsVerified     bool
	// IsNear means that the entry came from the client's [NearCache]. Such an entry is always verified.
	IsNear bool
}

// ReadOption changes a read. By default, a read sees everything that its session has read or written.
type ReadOption func(*pb.GetRequest)

// Local reads what the node has, however old.
func Local() ReadOption {
	return func(r *pb.GetRequest) { r.Consistency = pb.Consistency_CONSISTENCY_LOCAL }
}

// Bounded sees every write that was acknowledged more than maxStaleness ago.
func Bounded(maxStaleness time.Duration) ReadOption {
	return func(r *pb.GetRequest) {
		r.Consistency, r.MaxStaleness = pb.Consistency_CONSISTENCY_BOUNDED, durationpb.New(maxStaleness)
	}
}

// Linearizable sees every write that was acknowledged before the read. It costs a round trip to the leader.
func Linearizable() ReadOption {
	return func(r *pb.GetRequest) { r.Consistency = pb.Consistency_CONSISTENCY_LINEARIZABLE }
}

// ServeBehind lets a node that is behind the session or the bound respond, and set Replica.Stale.
func ServeBehind() ReadOption {
	return func(r *pb.GetRequest) { r.OnBehind = pb.OnBehind_ON_BEHIND_SERVE }
}

// FailBehind refuses such a response even from a node in failover mode.
func FailBehind() ReadOption {
	return func(r *pb.GetRequest) { r.OnBehind = pb.OnBehind_ON_BEHIND_ERROR }
}

// MaxAge makes Get refetch an older value. Without an upstream, an older value is a miss.
func MaxAge(age time.Duration) ReadOption {
	return func(r *pb.GetRequest) { r.MaxAge = durationpb.New(age) }
}

// OnlyIfCached keeps Get from calling the key's upstream.
func OnlyIfCached() ReadOption {
	return func(r *pb.GetRequest) { r.OnlyIfCached = true }
}

// NoCache makes Get call the key's upstream.
func NoCache() ReadOption {
	return func(r *pb.GetRequest) { r.NoCache = true }
}

// Get reads a key, which may be any 1 to 1,024 bytes. If it has no value, the error is [ErrNotFound], and the entry's
// State says why.
func (c *Client) Get(ctx context.Context, key string, options ...ReadOption) (Entry, error) {
	usesNear := c.usesNear(ctx, options)
	var result Result
	if !usesNear || !c.pool.near.get(key, c.session, &result) {
		terms, request := c.pool.termsOf(ctx, readCall), c.readRequest(options)
		terms.isTracked, request.Key = usesNear, []byte(key)
		result = c.startGet(ctx, terms, request).result(ctx)
	}
	return result.Entry, result.Err
}

// Result is the outcome for one key of a batch. Err is what Get would return.
type Result struct {
	Entry
	Err error
}

// BatchGet reads up to 1,000 keys, and returns a result for each, in order. The results are not a snapshot.
// Their values may be parts of one allocation, so copy a value that you keep for long.
func (c *Client) BatchGet(ctx context.Context, keys []string, options ...ReadOption) ([]Result, error) {
	get := c.readRequest(options)
	shared := &pb.GetRequest{Consistency: get.Consistency, Token: get.Token, MaxStaleness: get.MaxStaleness, OnBehind: get.OnBehind}
	if len(options) > 0 && !proto.Equal(get, shared) {
		return nil, invalid("BatchGet takes only consistency options; use Get for the others")
	}
	if len(keys) == 0 {
		return nil, nil
	}
	// The node refuses a batch that is too long, whatever the near cache has.
	terms, results := c.pool.termsOf(ctx, readCall), make([]Result, len(keys))
	terms.isTracked = c.usesNear(ctx, options) && len(keys) <= maxBatchKeys
	request := &pb.BatchGetRequest{Consistency: get.Consistency, MaxStaleness: get.MaxStaleness, OnBehind: get.OnBehind}
	if request.Keys = c.serveNear(keys, results, terms.isTracked); len(request.Keys) == 0 {
		return results, nil
	}
	request.Token = get.Token
	response, err := call(ctx, c.pool, terms, pb.CacheServiceClient.BatchGet, request)
	if err != nil {
		c.session.forgetIfRefused(request.Token, err)
		return nil, err
	}
	if len(response.Results) != len(request.Keys) {
		message := fmt.Sprintf("the node sent %d results for %d keys", len(response.Results), len(request.Keys))
		return nil, &Error{Code: codes.Internal, Message: message}
	}
	c.session.observe(response.Token)
	token, elapsed, remote := tokenOf(response.Token), elapsedSince(terms.start), response.Results
	for i := range results {
		result := &results[i]
		if result.IsNear {
			continue
		}
		if failure := remote[0].GetError(); failure != nil {
			result.Err = fromKeyError(failure)
		} else {
			result.set(remote[0].GetAnswer(), response.Replica, token, elapsed)
		}
		remote = remote[1:]
	}
	return results, nil
}

// serveNear sets the results that the near cache has, and returns the other keys.
func (c *Client) serveNear(keys []string, results []Result, usesNear bool) (rest [][]byte) {
	var text []byte
	for i, key := range keys {
		if usesNear && c.pool.near.get(key, c.session, &results[i]) {
			continue
		}
		if rest == nil {
			// Keys tend to have similar lengths, so this is usually the only allocation for them.
			rest, text = make([][]byte, 0, len(keys)-i), make([]byte, 0, (len(keys)-i)*min(len(key)+8, 128))
		}
		text = append(text, key...)
		rest = append(rest, text[len(text)-len(key):])
	}
	return rest
}

func (c *Client) readRequest(options []ReadOption) *pb.GetRequest {
	request := &pb.GetRequest{Consistency: pb.Consistency_CONSISTENCY_SESSION}
	for _, option := range options {
		option(request)
	}
	if request.Consistency == pb.Consistency_CONSISTENCY_SESSION {
		request.Token = c.session.token()
	}
	return request
}

// runningGet is a Get that has started. It needs one call of response or result.
type runningGet struct {
	client  *Client
	request *pb.GetRequest
	start   time.Time
	call    *retries
}

func (c *Client) startGet(ctx context.Context, terms callTerms, request *pb.GetRequest) runningGet {
	return runningGet{c, request, terms.start, startCall(ctx, c.pool, terms, pb.CacheServiceClient.Get, request)}
}

func (g runningGet) response(ctx context.Context) (*pb.GetResponse, error) {
	response, err := finishCall[*pb.GetResponse](ctx, g.call)
	g.client.session.forgetIfRefused(g.request.Token, err)
	g.client.session.observe(response.GetToken())
	return response, err
}

func (g runningGet) result(ctx context.Context) Result {
	response, err := g.response(ctx)
	if err != nil {
		return Result{Err: err}
	}
	return resultOf(response, g.start)
}

func resultOf(response *pb.GetResponse, asked time.Time) (result Result) {
	result.set(response.Answer, response.Replica, tokenOf(response.Token), elapsedSince(asked))
	return result
}

// set takes the answer to a request that was sent the elapsed time ago.
func (r *Result) set(answer *pb.Answer, replica *pb.Replica, token Token, elapsed time.Duration) {
	r.Value, r.ContentType, r.State, r.Version = answer.GetValue(), answer.GetContentType(), answer.GetState(), answer.GetVersion()
	r.Age, r.Token, r.Answer, r.Replica = milliseconds(answer.GetAgeMs()), token, answer, replica
	if replica != nil && replica.ReplicaLagMs != nil {
		r.VerifiedWithin, r.IsVerified = milliseconds(*replica.ReplicaLagMs)+elapsed, true
	}
	if r.Value == nil {
		r.Err = ErrNotFound
	}
}

// copyReplica is a faster proto.Clone.
func copyReplica(r *pb.Replica) *pb.Replica {
	if r == nil {
		return nil
	}
	own := &replicaSpace{Replica: pb.Replica{NodeId: r.NodeId, Region: r.Region, Role: r.Role, Revision: r.Revision, Stale: r.Stale}}
	if r.ReplicaLagMs != nil {
		own.lag, own.ReplicaLagMs = *r.ReplicaLagMs, &own.lag
	}
	return &own.Replica
}
