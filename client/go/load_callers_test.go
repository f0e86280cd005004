// These tests cover loads that depend on their caller: its context, its enclosing load and its client's writes.

package holdfast_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"holdfast"
	pb "holdfast/v1"
)

func setStale(t *testing.T, client *holdfast.Client, key, value string) {
	t.Helper()
	set(t, client, key, value, holdfast.TTL(time.Millisecond), holdfast.StaleWhileRevalidate(time.Hour))
	until(t, "the value is stale", func() bool { return get(t, client, key).State == holdfast.Stale })
}

func TestAdditionalLoadIsStoredWithItsOwnOptions(t *testing.T) {
	ctx, client, key := begin(t)
	starter, leave := context.WithCancel(ctx)
	started := make(chan struct{})
	go client.GetOrLoad(starter, key, blocking(started), holdfast.ContentType("first/load"))
	<-started
	time.AfterFunc(time.Second, leave)
	ctx, cancel := context.WithTimeout(ctx, patience/2)
	defer cancel()
	_, err := client.GetOrLoad(ctx, key, constant("own"), holdfast.ContentType("second/load"))
	check(t, err)
	equal(t, get(t, client, key).ContentType, "second/load")
}

func TestErrorAfterItsCallerLeftStartsNoBackoff(t *testing.T) {
	ctx, client, key := begin(t)
	starter, cancel := context.WithCancel(ctx)
	joined := make(chan (<-chan holdfast.Result), 1)
	_, err := client.GetOrLoad(starter, key, func(context.Context) ([]byte, error) {
		joined <- join(t, client, key, constant("own"))
		cancel()
		return nil, errLoad
	})
	equal(t, err, context.Canceled)
	result := <-<-joined
	check(t, result.Err)
	equal(t, string(result.Value), "own")
	equal(t, result.Version > 0, true)
}

func TestCallerThatLeftWhilePollingNeverLoads(t *testing.T) {
	ctx, holder, key := begin(t)
	holding, release := context.WithCancel(ctx)
	started := make(chan struct{})
	go holder.GetOrLoad(holding, key, blocking(started))
	<-started
	polled := make(chan struct{})
	notePoll := sync.OnceFunc(func() { close(polled) })
	client := intercepting(t, func(request any) {
		if get, ok := request.(*pb.GetRequest); ok && get.Lease {
			notePoll()
		}
	})
	starter, leave := context.WithCancel(ctx)
	left := make(chan error)
	go func() { left <- second(client.GetOrLoad(starter, key, constant("of the caller that left"))) }()
	<-polled
	other := join(t, client, key, constant("own"))
	leave()
	fails(t, <-left, context.Canceled)
	release()
	equal(t, string((<-other).Value), "own")
}

func TestImpatientCallersFailNoOthers(t *testing.T) {
	ctx, client, key := begin(t)
	var calls sync.WaitGroup
	var served, abandoned atomic.Int32
	for i := range 300 {
		calls.Add(1)
		go func() {
			defer calls.Done()
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			options := []holdfast.LoadOption{holdfast.TTL(time.Hour)}
			if i%2 == 0 {
				options = append(options, holdfast.Foreground())
			} else {
				options = append(options, holdfast.Background())
			}
			var starts, ends atomic.Int32
			isImpatient := i%5 != 0
			_, err := client.Load(ctx, key, func(ctx context.Context) (holdfast.Loaded[[]byte], error) {
				starts.Add(1)
				defer ends.Add(1)
				if isImpatient {
					cancel()
					abandoned.Add(1)
					time.Sleep(time.Duration(i%7) * time.Millisecond)
					return holdfast.Loaded[[]byte]{}, errLoad
				}
				return holdfast.Found([]byte("v"), holdfast.TTL(0)), nil
			}, options...)
			if err == nil {
				served.Add(1)
			} else if !isImpatient || err != context.Canceled {
				t.Errorf("call %d failed: %v", i, err)
			}
			if started := starts.Load(); started > 1 || i%2 == 0 && ends.Load() != started {
				t.Errorf("the function of call %d started %d times, and ended %d times", i, started, ends.Load())
			}
		}()
		time.Sleep(time.Duration(i%3) * time.Millisecond)
		if i < 2 {
			// Alone, a patient and an impatient caller each load.
			calls.Wait()
		}
	}
	calls.Wait()
	equal(t, served.Load() >= 60 && abandoned.Load() > 0, true)
}

func TestRefreshPastItsDeadlineReturnsTheOldValue(t *testing.T) {
	for state, window := range map[holdfast.State]time.Duration{holdfast.Stale: time.Hour, holdfast.StaleOnError: 0} {
		t.Run(state.String(), func(t *testing.T) {
			ctx, client, key := begin(t)
			set(t, client, key, "old", holdfast.TTL(time.Millisecond), holdfast.StaleWhileRevalidate(window), holdfast.StaleIfError(time.Hour))
			until(t, "the value is stale", func() bool { return get(t, client, key).State == state })
			ctx, cancel := context.WithTimeout(ctx, 4*time.Second)
			defer cancel()
			var cause error
			entry, err := client.GetOrLoad(ctx, key, func(ctx context.Context) ([]byte, error) {
				if _, ok := ctx.Deadline(); !ok {
					t.Error("the function has no deadline")
				}
				<-ctx.Done()
				cause = ctx.Err()
				return nil, cause
			})
			check(t, err)
			equal(t, string(entry.Value), "old")
			equal(t, entry.State, state)
			equal(t, cause != nil, true)
		})
	}
}

func TestStaleValueTaintsEveryEnclosingLoadOfAnyClient(t *testing.T) {
	ctx, client, key := begin(t)
	other := connect(t, holdfast.Config{})
	setStale(t, other, key+"/price", "old")
	entry, err := client.GetOrLoad(ctx, key, func(ctx context.Context) ([]byte, error) {
		_, err := client.Load(ctx, key+"/offer", func(ctx context.Context) (holdfast.Loaded[[]byte], error) {
			_, err := other.GetOrLoad(ctx, key+"/price", func(context.Context) ([]byte, error) { return nil, errLoad })
			return holdfast.NotFound[[]byte](holdfast.TTL(time.Hour)), err
		})
		if !errors.Is(err, holdfast.ErrNotFound) {
			return nil, errors.Join(errLoad, err)
		}
		return []byte("no offer"), nil
	}, holdfast.TTL(time.Hour))
	check(t, err)
	equal(t, entry.State, holdfast.Stale)
	until(t, "the page is stale", func() bool { return get(t, client, key).State == holdfast.Stale })
	offer, _ := client.Get(ctx, key+"/offer")
	equal(t, offer.State, holdfast.Miss)
}

func TestContextOfAnEndedLoadIsNotWithinIt(t *testing.T) {
	ctx, client, key := begin(t)
	var kept context.Context
	_, err := client.GetOrLoad(ctx, key, func(ctx context.Context) ([]byte, error) {
		kept = context.WithoutCancel(ctx)
		return []byte("first"), nil
	})
	check(t, err)
	setStale(t, client, key, "old")
	entry, err := client.GetOrLoad(kept, key, constant("new"), holdfast.Background())
	check(t, err)
	equal(t, string(entry.Value), "old")
}

func TestWritesThroughStubsCloseTheLoadToLaterCallers(t *testing.T) {
	key := []byte("key")
	for name, write := range map[string]func(context.Context, *holdfast.Client){
		"counter": func(ctx context.Context, c *holdfast.Client) {
			pb.NewTxnServiceClient(c.Conn()).Incr(ctx, &pb.IncrRequest{Key: key})
		},
		"transaction": func(ctx context.Context, c *holdfast.Client) {
			deletion := &pb.TxnOp{Op: &pb.TxnOp_Delete{Delete: &pb.TxnDelete{Key: key}}}
			pb.NewTxnServiceClient(c.Conn()).Txn(ctx, &pb.TxnRequest{Otherwise: []*pb.TxnOp{deletion}})
		},
		"all keys": func(ctx context.Context, c *holdfast.Client) {
			request := &pb.InvalidateRequest{Target: &pb.InvalidateRequest_All{All: true}}
			pb.NewCacheServiceClient(c.Conn()).Invalidate(ctx, request)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client, started := connect(t, holdfast.Config{Endpoints: []string{freeAddress()}}), make(chan struct{})
			go client.GetOrLoad(t.Context(), "key", blocking(started))
			<-started
			brief, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
			defer cancel()
			write(brief, client.NewSession())
			ctx, cancel := context.WithTimeout(t.Context(), patience/2)
			defer cancel()
			entry, err := client.GetOrLoad(ctx, "key", constant("new"))
			check(t, err)
			equal(t, string(entry.Value), "new")
		})
	}
}

func TestWriteInAnExchangeClosesTheLoadToLaterCallers(t *testing.T) {
	t.Parallel()
	nodes := ownCluster(t, 1, nil, nil)
	client, started := connect(t, holdfast.Config{Endpoints: nodes.endpoints}), make(chan struct{})
	stream, err := pb.NewCacheServiceClient(client.Conn()).Exchange(t.Context())
	check(t, err)
	nodes.kill(0)
	go client.GetOrLoad(t.Context(), "key", blocking(started), holdfast.LeaseTimeout(5*time.Minute))
	<-started
	stream.Send(&pb.ExchangeRequest{Calls: []*pb.ExchangeCall{{Call: &pb.ExchangeCall_Set{Set: &pb.SetRequest{Key: []byte("key")}}}}})
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	entry, err := client.GetOrLoad(ctx, "key", constant("new"))
	check(t, err)
	equal(t, string(entry.Value), "new")
}

func TestSlowLoadOutlivesImpatientCallersDespiteUnrelatedTags(t *testing.T) {
	t.Parallel()
	nodes := ownCluster(t, 1, nil, nil)
	client := connect(t, holdfast.Config{Endpoints: nodes.endpoints})
	until(t, "the value is stored", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		time.AfterFunc(2*time.Second, cancel)
		go client.GetOrLoad(ctx, "key", func(ctx context.Context) ([]byte, error) {
			select {
			case <-time.After(3 * time.Second):
			case <-ctx.Done():
			}
			return []byte("v"), ctx.Err()
		})
		time.Sleep(200 * time.Millisecond)
		check(t, second(client.Invalidate(t.Context(), holdfast.Tag("unrelated"))))
		return second(client.Get(t.Context(), "key")) == nil
	})
}

func TestLoadFillsTheSameKeyInAnotherCluster(t *testing.T) {
	ctx, near, key := begin(t)
	far := connect(t, holdfast.Config{Endpoints: ownCluster(t, 1, nil, object{}).endpoints})
	_, err := near.GetOrLoad(ctx, key, func(ctx context.Context) ([]byte, error) {
		entry, err := far.GetOrLoad(ctx, key, constant("origin"))
		return entry.Value, err
	})
	check(t, err)
	equal(t, string(get(t, far, key).Value), "origin")
}
