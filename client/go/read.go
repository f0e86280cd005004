package holdfast

import (
	"context"
	"maps"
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
	// Token is the position of the read. A watch [After] it gets every later change.
	Token Token
	// Answer is the node's full answer, with the remaining TTL and the last error of the upstream.
	Answer *pb.Answer
	// Replica describes the node that served the read: its region and its lag.
	Replica *pb.Replica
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
	request := c.readRequest(options)
	request.Key = []byte(key)
	response, err := c.get(ctx, readCall, request)
	if err != nil {
		return Entry{}, err
	}
	return found(response.Answer, response.Replica, tokenOf(response.Token))
}

// Result is the outcome for one key of a batch. Err is what Get would return.
type Result struct {
	Entry
	Err error
}

// BatchGet reads up to 1,000 keys, and returns a result for each, in order. The results are not a snapshot.
func (c *Client) BatchGet(ctx context.Context, keys []string, options ...ReadOption) ([]Result, error) {
	get := c.readRequest(options)
	shared := &pb.GetRequest{Consistency: get.Consistency, Token: get.Token, MaxStaleness: get.MaxStaleness, OnBehind: get.OnBehind}
	if !proto.Equal(get, shared) {
		return nil, invalid("BatchGet takes only consistency options; use Get for the others")
	}
	if len(keys) == 0 {
		return nil, nil
	}
	request := &pb.BatchGetRequest{Consistency: get.Consistency, Token: get.Token, MaxStaleness: get.MaxStaleness, OnBehind: get.OnBehind}
	for _, key := range keys {
		request.Keys = append(request.Keys, []byte(key))
	}
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	response, err := call(ctx, c.pool, readCall, pb.CacheServiceClient.BatchGet, request)
	if err != nil {
		c.session.forgetIfRefused(request.Token, err)
		return nil, err
	}
	token := c.session.observe(response.Token)
	results := make([]Result, len(response.Results))
	for i, result := range response.Results {
		if e := result.GetError(); e != nil {
			failure := &Error{Code: codes.Code(e.Code), Reason: e.Reason, Message: e.Message, Metadata: map[string]string{}}
			maps.Copy(failure.Metadata, e.Metadata)
			if e.Upstream != "" {
				failure.Metadata["upstream"] = e.Upstream
			}
			failure.RetryAfter, results[i].Err = e.RetryAfter.AsDuration(), failure
		} else {
			results[i].Entry, results[i].Err = found(result.GetAnswer(), response.Replica, token)
		}
	}
	return results, nil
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

func (c *Client) get(ctx context.Context, kind callKind, request *pb.GetRequest) (*pb.GetResponse, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	response, err := call(ctx, c.pool, kind, pb.CacheServiceClient.Get, request)
	c.session.forgetIfRefused(request.Token, err)
	c.session.observe(response.GetToken())
	return response, err
}

func found(answer *pb.Answer, replica *pb.Replica, token Token) (Entry, error) {
	entry := Entry{
		Value: answer.GetValue(), ContentType: answer.GetContentType(), State: answer.GetState(), Version: answer.GetVersion(),
		Age: time.Duration(answer.GetAgeMs()) * time.Millisecond, Token: token, Answer: answer, Replica: replica,
	}
	if entry.Value == nil {
		return entry, ErrNotFound
	}
	return entry, nil
}
