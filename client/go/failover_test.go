//go:build unix

package holdfast_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"holdfast"
	pb "holdfast/v1"
)

func TestReadsFailOverAndReturn(t *testing.T) {
	t.Parallel()
	nodes := ownCluster(t, 3, nil, nil)
	// The other regions are known only from the member list.
	client := connect(t, holdfast.Config{Endpoints: nodes.endpoints[1:2], Region: "r1"})
	region := func() string {
		get(t, client, "key")
		// A node that is behind forwards a session read, so only a local read shows which node the client chose.
		entry, _ := client.Get(t.Context(), "key", holdfast.Local())
		return entry.Replica.GetRegion()
	}
	set(t, client, "key", "v")
	equal(t, region(), "r1")

	check(t, nodes.processes[1].Process.Signal(syscall.SIGSTOP))
	until(t, "the node is frozen", func() bool { return region() != "r1" })
	set(t, client, "key", "v")
	check(t, nodes.processes[1].Process.Signal(syscall.SIGCONT))
	until(t, "reads return", func() bool { return region() == "r1" })

	nodes.kill(1)
	equal(t, region() != "r1", true)
	check(t, nodes.start(1))
	until(t, "reads return", func() bool { return region() == "r1" })
}

func TestWritesAndWatchesSurviveTheLeader(t *testing.T) {
	t.Parallel()
	nodes := ownCluster(t, 3, nil, nil)
	cluster := pb.NewClusterServiceClient(connect(t, holdfast.Config{Endpoints: nodes.endpoints}).Conn())
	var status *pb.StatusResponse
	until(t, "there is a leader", func() bool {
		status, _ = cluster.Status(t.Context(), &pb.StatusRequest{})
		return status.GetLeader() != ""
	})
	leader := int(status.Leader[1] - '0')
	client := connect(t, holdfast.Config{Endpoints: nodes.endpoints, Region: fmt.Sprint("r", leader)})
	next := watch(t, client, holdfast.Key("key"), holdfast.WithValues())
	_, err := next()
	check(t, err)
	for i := range 40 {
		if i == 20 {
			go nodes.processes[leader].Process.Kill()
		}
		set(t, client, "key", fmt.Sprint(i))
	}
	for i, event := range events(t, next, 40) {
		equal(t, string(event.Answer.Value), fmt.Sprint(i))
	}

	// Without a quorum, writes fail and reads continue.
	survivor := nodes.endpoints[(leader+2)%3]
	get(t, connect(t, holdfast.Config{Endpoints: []string{survivor}}), "key", holdfast.Linearizable())
	nodes.kill((leader + 1) % 3)
	brief, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err = client.Set(brief, "key", nil)
	equal(t, errors.Is(err, holdfast.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded), true)
	equal(t, string(get(t, client, "key").Value), "39")

	// The only node that responds has had no leader for longer than the timeout, so a write does not use all of it.
	impatient := connect(t, holdfast.Config{Endpoints: nodes.endpoints, Timeout: 2 * time.Second})
	until(t, "a write fails early", func() bool {
		err := second(impatient.Set(t.Context(), "key", nil))
		return errors.Is(err, holdfast.ErrUnavailable) && !errors.Is(err, context.DeadlineExceeded)
	})

	// Behind a load balancer, only a new connection leads from the survivor to a node with a leader.
	balancer := newLink(t, survivor, shared.endpoints[0])
	set(t, connect(t, holdfast.Config{Endpoints: []string{balancer.address}}), t.Name(), "v")
}

func TestFirstReadsAreLocal(t *testing.T) {
	client := connect(t, holdfast.Config{Endpoints: shared.endpoints[:1], Region: "r2"})
	regions := make(chan string)
	for range 10 {
		go func() {
			entry, _ := client.Get(t.Context(), t.Name())
			regions <- entry.Replica.GetRegion()
		}()
	}
	for range 10 {
		equal(t, <-regions, "r2")
	}
}

func TestUnreachableMembersAreNotUsed(t *testing.T) {
	t.Parallel()
	node := ownCluster(t, 1, nil, object{"advertise": object{"client": freeAddress()}})
	for _, region := range []string{"r0", "nowhere"} {
		set(t, connect(t, holdfast.Config{Endpoints: node.endpoints, Region: region}), "key", "v")
	}
}

func TestLostResponseIsAppliedOnce(t *testing.T) {
	_, _, key := begin(t)
	balancer := newLink(t, shared.endpoints...)
	client := connect(t, holdfast.Config{Endpoints: []string{balancer.address}})
	version := set(t, client, key, "1")
	awaitCarrier(t, client, key, "socket")
	connections := balancer.connections.Load()
	balancer.mute()
	// A second application would conflict with the first.
	set(t, client, key, "2", holdfast.IfVersion(version))
	equal(t, balancer.connections.Load() > connections, true)
}

func TestErrorTellsWhetherAWriteMayHaveHappened(t *testing.T) {
	ctx, _, key := begin(t)
	near := newLink(t, shared.endpoints[0])
	client := connect(t, holdfast.Config{Endpoints: []string{near.address}})
	set(t, client, key, "1")
	awaitCarrier(t, client, key, "socket")
	near.muteAll()
	brief, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	_, err := client.Set(brief, key, nil)
	fails(t, err, holdfast.ErrOutcomeUnknown)
	fails(t, err, context.DeadlineExceeded)

	_, err = connect(t, holdfast.Config{Endpoints: []string{freeAddress()}, Timeout: 2 * time.Second}).Set(ctx, key, nil)
	fails(t, err, holdfast.ErrUnavailable)
	equal(t, errors.Is(err, holdfast.ErrOutcomeUnknown), false)
	equal(t, strings.Contains(err.Error(), "connection refused"), true)
}

func TestShortDeadlinesLeaveASilentNode(t *testing.T) {
	ctx, _, key := begin(t)
	near := newLink(t, shared.endpoints[0])
	client := connect(t, holdfast.Config{Endpoints: []string{near.address, shared.endpoints[1]}})
	set(t, client, key, "v")
	awaitCarrier(t, client, key, "socket")
	near.muteAll()
	until(t, "a read succeeds", func() bool {
		brief, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
		defer cancel()
		_, err := client.Get(brief, key)
		return err == nil
	})
}

func TestSlowOriginIsNotAFailedNode(t *testing.T) {
	_, client, key := begin(t)
	set(t, client, key, "v")
	equal(t, string(get(t, client, "origin/slow").Value), "from the origin")
	equal(t, get(t, client, key, holdfast.Local()).Replica.Region, "r0")
}

func TestLargeValueCrossesASlowLinkOnce(t *testing.T) {
	_, _, key := begin(t)
	slow := newLink(t, shared.endpoints[0])
	client := connect(t, holdfast.Config{Endpoints: []string{slow.address}})
	set(t, client, key, "v")
	awaitCarrier(t, client, key, "socket")
	ended := slow.ended.Load()
	slow.bytesPerSecond.Store(2_500_000 / 8)
	value := strings.Repeat("x", 1_000_000)
	set(t, client, key, value)
	equal(t, string(get(t, client, key).Value), value)
	equal(t, slow.ended.Load(), ended)
	equal(t, slow.carried.Load()/100_000, 20)
}

func TestEveryNodeServesEveryKeyWithPlacement(t *testing.T) {
	t.Parallel()
	nodes := ownCluster(t, 4, object{"shards": 4, "replicas": 3, "region_copies": 0}, nil)
	for _, endpoint := range nodes.endpoints {
		client := connect(t, holdfast.Config{Endpoints: []string{endpoint}})
		next := watch(t, client, holdfast.Prefix(endpoint))
		_, err := next()
		check(t, err)
		for i := range 8 {
			key := fmt.Sprint(endpoint, i)
			_, err := client.GetOrLoad(t.Context(), key, constant(key))
			check(t, err)
			equal(t, string(get(t, client, key).Value), key)
		}
		equal(t, len(events(t, next, 8)), 8)
	}
}
