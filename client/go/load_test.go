// These tests cover what is particular to Go. tests/loading has the scenarios that all libraries share.

package holdfast_test

import (
	"context"
	"errors"
	"runtime"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"holdfast"
	pb "holdfast/v1"
)

type loadFunc = func(context.Context) ([]byte, error)

var errLoad = errors.New("the database is down")

func constant(value string) loadFunc {
	return func(context.Context) ([]byte, error) { return []byte(value), nil }
}

func blocking(started chan<- struct{}) loadFunc {
	return func(ctx context.Context) ([]byte, error) {
		close(started)
		<-ctx.Done()
		return nil, ctx.Err()
	}
}

// lastingLeases makes a client's leases outlast the test, unless the client releases them.
var lastingLeases = grpc.WithChainUnaryInterceptor(func(
	ctx context.Context, method string, request, response any, conn *grpc.ClientConn, send grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	if get, ok := request.(*pb.GetRequest); ok && get.Lease && get.RenewLeaseId == 0 {
		get = proto.Clone(get).(*pb.GetRequest)
		get.LeaseTimeout, get.LeaseRenewal = durationpb.New(5*time.Minute), durationpb.New(4*time.Minute)
		request = get
	}
	return send(ctx, method, request, response, conn, options...)
})

// beginWithLastingLeases is begin for a test that calls loadReleased.
func beginWithLastingLeases(t *testing.T) (context.Context, *holdfast.Client, string) {
	t.Parallel()
	return t.Context(), connect(t, holdfast.Config{DialOptions: []grpc.DialOption{lastingLeases}}), t.Name()
}

// loadReleased fails unless the key's lease is released, and no backoff follows. Its holder must have lastingLeases.
func loadReleased(t *testing.T, key string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	entry, err := connect(t, holdfast.Config{}).GetOrLoad(ctx, key, constant("next"))
	check(t, err)
	equal(t, string(entry.Value), "next")
	equal(t, entry.Version > 0, true)
}

// intercepting returns a client with lastingLeases that calls before ahead of each request.
func intercepting(t *testing.T, before func(request any)) *holdfast.Client {
	intercept := func(
		ctx context.Context, method string, request, response any, conn *grpc.ClientConn, send grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		before(request)
		return send(ctx, method, request, response, conn, options...)
	}
	return connect(t, holdfast.Config{DialOptions: []grpc.DialOption{grpc.WithUnaryInterceptor(intercept), lastingLeases}})
}

// join calls GetOrLoad in the background, and gives that call the time to join the key's flight.
func join(t *testing.T, client *holdfast.Client, key string, load loadFunc) <-chan holdfast.Result {
	results := make(chan holdfast.Result, 1)
	go func() {
		entry, err := client.GetOrLoad(t.Context(), key, load)
		results <- holdfast.Result{Entry: entry, Err: err}
	}()
	time.Sleep(500 * time.Millisecond)
	return results
}

func TestPanicReachesOnlyTheStarter(t *testing.T) {
	ctx, client, key := begin(t)
	var other <-chan holdfast.Result
	defer func() {
		equal(t, recover(), any(errLoad))
		equal(t, string((<-other).Value), "own")
	}()
	client.GetOrLoad(ctx, key, func(context.Context) ([]byte, error) {
		other = join(t, client, key, constant("own"))
		panic(errLoad)
	})
}

func TestGoexitEndsTheStarterAndReleasesTheLease(t *testing.T) {
	ctx, client, key := beginWithLastingLeases(t)
	ended := make(chan any)
	go func() {
		defer func() { ended <- recover() }()
		client.GetOrLoad(ctx, key, func(context.Context) ([]byte, error) {
			runtime.Goexit()
			return nil, nil
		})
		t.Error("the call returned")
	}()
	equal(t, <-ended, nil)
	loadReleased(t, key)
}

func TestOthersStartOverIfTheLoadEndsWithItsStarter(t *testing.T) {
	for name, end := range map[string]func(context.Context) error{
		"panic":        func(context.Context) error { panic("bug") },
		"cancellation": context.Context.Err,
	} {
		t.Run(name, func(t *testing.T) {
			ctx, client, key := begin(t)
			starter, cancel := context.WithCancel(ctx)
			joined, left := make(chan (<-chan holdfast.Result), 1), make(chan struct{})
			_, err := client.GetOrLoad(starter, key, func(context.Context) ([]byte, error) {
				joined <- join(t, client, key, constant("own"))
				cancel()
				<-left
				return nil, end(starter)
			}, holdfast.Background())
			close(left)
			equal(t, err, context.Canceled)
			equal(t, string((<-<-joined).Value), "own")
		})
	}
}

func TestResultOfACancelledLoadIsNotStored(t *testing.T) {
	ctx, client, key := beginWithLastingLeases(t)
	ctx, cancel := context.WithCancel(ctx)
	_, err := client.GetOrLoad(ctx, key, func(context.Context) ([]byte, error) {
		cancel()
		return []byte("partial"), nil
	})
	equal(t, err, context.Canceled)
	loadReleased(t, key)
}

func TestBackgroundLoadHasTheValuesOfItsStarterButNoDeadline(t *testing.T) {
	ctx, client, key := begin(t)
	type name struct{}
	ctx, cancel := context.WithTimeout(context.WithValue(ctx, name{}, "traced"), patience)
	defer cancel()
	entry, err := client.GetOrLoad(ctx, key, func(ctx context.Context) ([]byte, error) {
		if _, ok := ctx.Deadline(); ok {
			return nil, errors.New("the context has a deadline")
		}
		return []byte(ctx.Value(name{}).(string)), nil
	}, holdfast.Background())
	check(t, err)
	equal(t, string(entry.Value), "traced")
}

func TestRefreshOutlivesItsCallButNotTheClient(t *testing.T) {
	ctx, client, key := begin(t)
	set(t, client, key, "old", holdfast.TTL(time.Millisecond), holdfast.StaleWhileRevalidate(time.Hour))
	until(t, "the value is stale", func() bool { return get(t, client, key).State == holdfast.Stale })
	request, cancel := context.WithCancel(ctx)
	started, hasReturned := make(chan struct{}), false
	_, err := client.GetOrLoad(request, key, func(ctx context.Context) ([]byte, error) {
		if <-request.Done(); ctx.Err() != nil {
			t.Error("the refresh ended with its call")
		}
		defer func() { hasReturned = true }()
		return blocking(started)(ctx)
	}, holdfast.Background())
	cancel()
	check(t, err)
	<-started
	check(t, client.Close())
	equal(t, hasReturned, true)
}

func TestCloseDoesNotWaitForALoadThatIgnoresIt(t *testing.T) {
	ctx, client, key := beginWithLastingLeases(t)
	closed := make(chan struct{})
	_, err := client.GetOrLoad(ctx, key, func(context.Context) ([]byte, error) {
		client.Close()
		close(closed)
		return []byte("too late"), nil
	}, holdfast.Background())
	fails(t, err, holdfast.ErrClosed)
	<-closed
	loadReleased(t, key)
}

func TestEachCallerGetsItsOwnBytes(t *testing.T) {
	ctx, client, key := begin(t)
	buffer, session := []byte("v"), client.NewSession()
	var other <-chan holdfast.Result
	entry, err := client.GetOrLoad(ctx, key, func(context.Context) ([]byte, error) {
		other = join(t, session, key, constant("own"))
		return buffer, nil
	}, holdfast.ContentType("a/b"))
	check(t, err)
	buffer[0], entry.Value[0] = 'x', 'y'
	result := <-other
	equal(t, string(result.Value), "v")
	equal(t, result.ContentType, "a/b")
	equal(t, result.Version, entry.Version)
	equal(t, get(t, session, key).Version, entry.Version)
}

func TestErrNotFoundFromALoadIsAFailure(t *testing.T) {
	t.Parallel()
	nodes := ownCluster(t, 1, nil, object{"policy_defaults": object{"error_ttl": "1m"}})
	client := connect(t, holdfast.Config{Endpoints: nodes.endpoints})
	_, err := client.GetOrLoad(t.Context(), "key", func(context.Context) ([]byte, error) { return nil, holdfast.ErrNotFound })
	equal(t, err, holdfast.ErrNotFound)
	_, err = client.GetOrLoad(t.Context(), "key", constant("v"))
	fails(t, err, holdfast.ErrUpstream)
	fails(t, err, holdfast.ErrNotFound)
	equal(t, err.(*holdfast.Error).RetryAfter > 0, true)
}

func TestSlowReadThatSucceedsFirstIsUsed(t *testing.T) {
	ctx, writer, key := begin(t)
	set(t, writer, key, "stored")
	loading := make(chan struct{})
	client := intercepting(t, func(request any) {
		if _, ok := request.(*pb.GetRequest); ok {
			<-loading
		}
	})
	check(t, client.Observe(writer.Token()))
	ctx, cancel := context.WithTimeout(ctx, 4*time.Second)
	defer cancel()
	entry, err := client.GetOrLoad(ctx, key, blocking(loading), holdfast.Background())
	check(t, err)
	equal(t, string(entry.Value), "stored")
}

func TestLateLeaseIsAbandoned(t *testing.T) {
	ctx, _, key := begin(t)
	returned, abandoned := make(chan struct{}), make(chan struct{}, 8)
	client := intercepting(t, func(request any) {
		if get, ok := request.(*pb.GetRequest); ok && get.Lease {
			<-returned
		} else if _, ok := request.(*pb.AbandonLeaseRequest); ok {
			abandoned <- struct{}{}
		}
	})
	ctx, cancel := context.WithTimeout(ctx, 4*time.Second)
	defer cancel()
	entry, err := client.GetOrLoad(ctx, key, constant("early"))
	close(returned)
	check(t, err)
	equal(t, entry.Version, 0)
	<-abandoned
	loadReleased(t, key)
}

func TestSlowLeasesStillFillTheCache(t *testing.T) {
	ctx, _, key := begin(t)
	client := intercepting(t, func(request any) {
		if get, ok := request.(*pb.GetRequest); ok && get.Lease {
			time.Sleep(1200 * time.Millisecond)
		}
	})
	until(t, "a value is stored", func() bool {
		ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()
		entry, _ := client.GetOrLoad(ctx, key, constant("v"))
		return entry.Version > 0
	})
}

func TestSlowCompletionOutlivesItsCaller(t *testing.T) {
	ctx, _, key := begin(t)
	returned := make(chan struct{})
	client := intercepting(t, func(request any) {
		if _, ok := request.(*pb.CompleteLeaseRequest); ok {
			<-returned
		}
	})
	brief, cancel := context.WithTimeout(ctx, 4*time.Second)
	defer cancel()
	entry, err := client.GetOrLoad(brief, key, constant("v"))
	cancel()
	close(returned)
	check(t, err)
	equal(t, string(entry.Value), "v")
	until(t, "the value is stored", func() bool { return second(client.Get(ctx, key)) == nil })
}
