package holdfast_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"holdfast"
	pb "holdfast/v1"
)

func TestValuesRoundTrip(t *testing.T) {
	ctx, client, key := begin(t)
	for name, value := range map[string]string{"empty": "", "\x00\xff": "\xff\x00", "large": strings.Repeat("x", 8<<20)} {
		version := set(t, client, key+name, value, holdfast.TTL(time.Hour), holdfast.ContentType("a/b"))
		entry := get(t, client, key+name)
		equal(t, string(entry.Value), value)
		equal(t, entry.Version, version)
		equal(t, entry.State, holdfast.Fresh)
		equal(t, entry.ContentType, "a/b")
	}
	results, err := client.BatchGet(ctx, []string{key + "empty", key + "none", key + "\x00\xff", "origin/broken"})
	check(t, err)
	check(t, results[0].Err)
	fails(t, results[1].Err, holdfast.ErrNotFound)
	equal(t, results[1].State, holdfast.Miss)
	equal(t, string(results[2].Value), "\xff\x00")
	fails(t, results[3].Err, holdfast.ErrUpstream)
	equal(t, results[3].Err.(*holdfast.Error).Metadata["upstream"], "origin")
}

func TestReadOptions(t *testing.T) {
	ctx, client, key := begin(t)
	set(t, client, key, "v")
	until(t, "the node has a value that has aged", func() bool {
		entry, _ := client.Get(ctx, key, holdfast.Local())
		return entry.Age > 50*time.Millisecond
	})
	for _, option := range []holdfast.ReadOption{
		holdfast.Local(), holdfast.Bounded(time.Second), holdfast.Linearizable(), holdfast.FailBehind(), holdfast.ServeBehind(),
	} {
		equal(t, string(get(t, client, key, option).Value), "v")
	}
	_, err := client.Get(ctx, key, holdfast.MaxAge(time.Millisecond))
	fails(t, err, holdfast.ErrNotFound)

	_, err = client.Get(ctx, "origin/options", holdfast.OnlyIfCached())
	fails(t, err, holdfast.ErrNotFound)
	equal(t, string(get(t, client, "origin/options", holdfast.NoCache()).Value), "from the origin")
	entry, err := client.Get(ctx, "origin/absent")
	fails(t, err, holdfast.ErrNotFound)
	equal(t, entry.State, holdfast.Negative)
}

func TestDeleteAndInvalidateEveryTarget(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t, holdfast.Config{Endpoints: ownCluster(t, 1, nil, nil).endpoints})
	for _, target := range []holdfast.Target{holdfast.Key("key"), holdfast.Tag("tag"), holdfast.Prefix("k"), holdfast.All()} {
		set(t, client, "key", "v", holdfast.TTL(time.Hour), holdfast.StaleWhileRevalidate(time.Hour), holdfast.Tags("tag"))
		existed, err := client.Invalidate(ctx, target)
		check(t, err)
		equal(t, existed, target == holdfast.Key("key"))
		equal(t, get(t, client, "key").State, holdfast.Stale)
		existed, err = client.Delete(ctx, target)
		check(t, err)
		equal(t, existed, target == holdfast.Key("key"))
		_, err = client.Get(ctx, "key")
		fails(t, err, holdfast.ErrNotFound)
	}
}

func TestConditionalWrites(t *testing.T) {
	ctx, client, key := begin(t)
	version := set(t, client, key, "1", holdfast.IfAbsent())
	_, err := client.Set(ctx, key, nil, holdfast.IfAbsent())
	fails(t, err, holdfast.ErrConflict)
	_, err = client.Set(ctx, key, nil, holdfast.IfVersion(1<<63))
	var failure *holdfast.Error
	equal(t, errors.As(err, &failure), true)
	equal(t, failure.Metadata["version"], fmt.Sprint(version))
	equal(t, status.Code(err), codes.FailedPrecondition)
	set(t, client, key, "2", holdfast.IfVersion(version))
}

func TestInvalidArgumentsAreNotApplied(t *testing.T) {
	ctx, client, key := begin(t)
	for _, err := range []error{
		second(holdfast.New(holdfast.Config{})),
		second(holdfast.New(holdfast.Config{Endpoints: []string{"http://127.0.0.1:7400"}})),
		second(holdfast.New(holdfast.Config{Endpoints: []string{"127.0.0.1"}})),
		second(holdfast.New(holdfast.Config{Endpoints: shared.endpoints, AuthToken: "secret\n"})),
		second(client.Get(ctx, "")),
		second(client.Get(ctx, key, holdfast.Bounded(0))),
		second(client.BatchGet(ctx, []string{key}, holdfast.NoCache())),
		second(client.Set(ctx, strings.Repeat("k", 1025), nil)),
		second(client.Set(ctx, key, make([]byte, 8<<20+1))),
		second(client.Set(ctx, key, make([]byte, 11<<20))),
		second(client.Set(ctx, key, nil, holdfast.TTL(-time.Second))),
		second(client.Set(ctx, key, nil, holdfast.Tags("\xff"))),
		second(client.Delete(ctx, holdfast.Target{})),
		second(client.Delete(ctx, holdfast.Prefix(""))),
		second(client.GetOrLoad(ctx, key, nil)),
		second(client.GetOrLoad(ctx, "", constant("v"))),
		second(watch(t, client, holdfast.Tag(""))()),
		second(watch(t, client, holdfast.All(), holdfast.After("?"))()),
		client.Observe("AAAA"),
	} {
		fails(t, err, holdfast.ErrInvalid)
		if errors.Is(err, holdfast.ErrOutcomeUnknown) {
			t.Error(err)
		}
	}
}

func TestSessionReadsItsWritesOnAnotherNode(t *testing.T) {
	_, writer, key := begin(t)
	reader := connect(t, holdfast.Config{Endpoints: shared.endpoints[2:]})
	for i := range 20 {
		set(t, writer, fmt.Sprint(key, i), "v")
		session := reader.NewSession()
		check(t, session.Observe(writer.Token()))
		get(t, session, fmt.Sprint(key, i))
	}
	equal(t, reader.Token(), "")
}

func TestSessionRecoversFromAForeignToken(t *testing.T) {
	ctx, client, key := begin(t)
	set(t, client, key, "v")
	// The epoch is the largest 63-bit number.
	check(t, client.Observe("Af__________fwAB"))
	_, err := client.Get(ctx, key)
	equal(t, err != nil, true)
	equal(t, client.Token(), "")
	get(t, client, key, holdfast.Linearizable())
}

func TestStubsShareTheSession(t *testing.T) {
	ctx, client, key := begin(t)
	_, err := pb.NewTxnServiceClient(client.Conn()).Incr(ctx, &pb.IncrRequest{Key: []byte(key)})
	check(t, err)
	equal(t, client.Token() != "", true)
	equal(t, string(get(t, client, key).Value), "1")
	members, err := pb.NewClusterServiceClient(client.Conn()).WatchMembers(ctx, &pb.WatchMembersRequest{})
	check(t, err)
	list, err := members.Recv()
	check(t, err)
	equal(t, len(list.Members), 3)
}

func TestCancelledCallReportsItsContext(t *testing.T) {
	ctx, client, key := begin(t)
	cancelled, cancel := context.WithCancel(ctx)
	cancel()
	_, err := client.Set(cancelled, key, nil)
	fails(t, err, context.Canceled)
	equal(t, errors.Is(err, holdfast.ErrOutcomeUnknown), false)
	brief, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	_, err = client.Get(brief, "origin/endless-deadline")
	fails(t, err, context.DeadlineExceeded)
}

// The test is not parallel, because it looks at all goroutines.
func TestCloseEndsCallsAndGoroutines(t *testing.T) {
	ctx, key := t.Context(), t.Name()
	client := connect(t, holdfast.Config{
		Endpoints: append([]string{freeAddress()}, shared.endpoints...), Region: "r1", DialOptions: []grpc.DialOption{lastingLeases},
	})
	streaming := connect(t, holdfast.Config{Endpoints: shared.endpoints[:1], NearCache: &holdfast.NearCache{}})
	set(t, streaming, key+"near", "v")
	awaitNear(t, streaming, key+"near", "v")
	ended, loading := make(chan error), make(chan struct{})
	go func() { ended <- second(streaming.Get(ctx, "origin/endless-close")) }()
	go func() {
		_, err := client.Get(ctx, "origin/endless-close")
		ended <- err
	}()
	go func() {
		_, err := client.GetOrLoad(ctx, key, blocking(loading))
		ended <- err
	}()
	<-loading
	var last error
	for _, last = range client.Watch(ctx, holdfast.Key(key)) {
		check(t, client.Close())
	}
	check(t, streaming.Close())
	_, err := client.Set(ctx, key, nil)
	for _, err := range []error{last, <-ended, <-ended, <-ended, err} {
		fails(t, err, holdfast.ErrClosed)
	}
	until(t, "the client's goroutines have ended", func() bool {
		stacks := make([]byte, 1<<20)
		text := string(stacks[:runtime.Stack(stacks, true)])
		return !strings.Contains(text, "\nholdfast.") && !strings.Contains(text, "google.golang.org/grpc")
	})
	loadReleased(t, key)
}
