package holdfast_test

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"holdfast"
	pb "holdfast/v1"
)

// awaitCarrier reads a key until the client's shared stream is open.
func awaitCarrier(t *testing.T, client *holdfast.Client, key, carrier string) {
	t.Helper()
	until(t, "the stream is on the carrier "+carrier, func() bool {
		get(t, client, key)
		return client.Carriers()[0] == carrier
	})
}

func awaitNear(t *testing.T, client *holdfast.Client, key, value string) {
	t.Helper()
	until(t, "the near cache has the value", func() bool {
		entry := get(t, client, key)
		return entry.IsNear && string(entry.Value) == value
	})
}

// newProxy returns the endpoint of a proxy that passes each request for an upgrade to the function, and the other
// connections to a node.
func newProxy(t *testing.T, upgrade func(net.Conn)) []string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	t.Cleanup(func() { listener.Close() })
	serve := func(client net.Conn) {
		defer client.Close()
		reader := bufio.NewReader(client)
		if start, _ := reader.Peek(3); string(start) == "GET" {
			http.ReadRequest(reader)
			upgrade(client)
		} else if node, err := net.Dial("tcp", shared.endpoints[0]); err == nil {
			defer node.Close()
			go io.Copy(client, node)
			io.Copy(node, reader)
		}
	}
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			go serve(client)
		}
	}()
	return []string{listener.Addr().String()}
}

// throughProxy returns a client with a near cache, and a stored key.
func throughProxy(t *testing.T, upgrade func(net.Conn)) (*holdfast.Client, string) {
	t.Parallel()
	client := connect(t, holdfast.Config{Endpoints: newProxy(t, upgrade), NearCache: &holdfast.NearCache{}})
	set(t, client, t.Name(), "v")
	return client, t.Name()
}

// fakeNode accepts an upgrade, reports the version, and passes each call to the function until that returns false.
func fakeNode(version uint32, answer func(net.Conn, *pb.ExchangeCall) bool) func(net.Conn) {
	return func(client net.Conn) {
		io.WriteString(client, "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: holdfast-exchange\r\n\r\n")
		for prefix := make([]byte, 5); second(io.ReadFull(client, prefix)) == nil; {
			content, request := make([]byte, binary.BigEndian.Uint32(prefix[1:])), &pb.ExchangeRequest{}
			io.ReadFull(client, content)
			if proto.Unmarshal(content, request); len(request.Calls) == 0 {
				sendMessage(client, &pb.ExchangeResponse{Version: version})
			}
			for _, call := range request.Calls {
				if !answer(client, call) {
					return
				}
			}
		}
	}
}

func sendMessage(client net.Conn, message *pb.ExchangeResponse) {
	content, _ := proto.Marshal(message)
	sendFrame(client, 0, string(content))
}

func sendFrame(client net.Conn, flag byte, content string) {
	client.Write(append(binary.BigEndian.AppendUint32([]byte{flag}, uint32(len(content))), content...))
}

func TestStreamUsesGRPCWithoutAnUpgrade(t *testing.T) {
	t.Parallel()
	for name, upgrade := range map[string]func(net.Conn){
		"refused":    func(client net.Conn) { io.WriteString(client, "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n") },
		"unanswered": func(client net.Conn) { io.Copy(io.Discard, client) },
		"endless": func(client net.Conn) {
			for line := "HTTP/1.1 101 Switching Protocols\r\n"; second(io.WriteString(client, line)) == nil; {
				line = "Header: " + strings.Repeat("x", 1000) + "\r\n"
			}
		},
		"old": fakeNode(0, func(net.Conn, *pb.ExchangeCall) bool { panic("an old node got a call") }),
	} {
		t.Run(name, func(t *testing.T) {
			client, key := throughProxy(t, upgrade)
			awaitNear(t, client, key, "v")
			equal(t, client.Carriers()[0], "grpc")
			set(t, connect(t, holdfast.Config{}), key, "new")
			awaitNear(t, client, key, "new")
		})
	}
}

func TestCallsOutliveTheirStream(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(net.Conn, uint64){
		"idle":    func(client net.Conn, _ uint64) { sendFrame(client, 0x80, "grpc-status: 0\r\n") },
		"refused": func(client net.Conn, _ uint64) { sendFrame(client, 0x80, "grpc-status: 8\r\n") },
		"broken":  func(net.Conn, uint64) {},
		"garbled": func(client net.Conn, _ uint64) { io.WriteString(client, "garbage") },
		"silent":  func(client net.Conn, _ uint64) { io.Copy(io.Discard, client) },
		"mistyped": func(client net.Conn, id uint64) {
			sendMessage(client, &pb.ExchangeResponse{Replies: []*pb.ExchangeReply{{Id: id, Reply: &pb.ExchangeReply_Sync{}}}})
		},
		// The client must leave this stream by itself, because a load balancer has other nodes.
		"isolated": func(client net.Conn, id uint64) {
			failure := &pb.ExchangeReply_Error{Error: &pb.KeyError{Code: 14, Reason: "NO_LEADER"}}
			sendMessage(client, &pb.ExchangeResponse{Replies: []*pb.ExchangeReply{{Id: id, Reply: failure}}})
			io.Copy(io.Discard, client)
		},
	} {
		t.Run(name, func(t *testing.T) {
			var hasEnded atomic.Bool
			node := fakeNode(1, func(client net.Conn, call *pb.ExchangeCall) bool {
				end(client, call.Id)
				hasEnded.Store(true)
				return false
			})
			client, key := throughProxy(t, func(client net.Conn) {
				if !hasEnded.Load() {
					node(client)
				}
			})
			until(t, "a stream has ended during a call", func() bool {
				set(t, client, key, "v")
				return hasEnded.Load()
			})
			awaitNear(t, client, key, "v")
		})
	}
}

func TestClosingStreamStillAnswersItsCalls(t *testing.T) {
	var isClosed atomic.Bool
	client, key := throughProxy(t, fakeNode(1, func(client net.Conn, call *pb.ExchangeCall) bool {
		sendMessage(client, &pb.ExchangeResponse{Closing: true})
		answer := &pb.ExchangeReply_Answer{Answer: &pb.Answer{Value: []byte("last")}}
		sendMessage(client, &pb.ExchangeResponse{Replies: []*pb.ExchangeReply{{Id: call.Id, Reply: answer}}})
		if later, _ := io.ReadAll(client); len(later) == 0 {
			isClosed.Store(true)
		}
		return false
	}))
	until(t, "a closing stream has answered", func() bool { return string(get(t, client, key).Value) == "last" })
	until(t, "the client has closed a stream without another call", func() bool {
		get(t, client, key)
		return isClosed.Load()
	})
}

func TestLargeRepliesUseASecondStream(t *testing.T) {
	ctx, writer, key := begin(t)
	client := connect(t, holdfast.Config{Endpoints: shared.endpoints[:1], NearCache: &holdfast.NearCache{}})
	value := strings.Repeat("x", 100_000)
	for suffix, value := range map[string]string{"a": value, "b": value, "large": value + value + value} {
		set(t, writer, key+suffix, value)
	}
	check(t, client.Observe(writer.Token()))
	until(t, "a large batch is local", func() bool {
		results, err := client.BatchGet(ctx, []string{key + "a", key + "b"})
		check(t, err)
		equal(t, string(results[0].Value)+string(results[1].Value), value+value)
		return results[0].IsNear && results[1].IsNear
	})
	awaitNear(t, client, key+"large", value+value+value)
	equal(t, client.Carriers(), [2]string{"socket", "socket"})
}

func TestManyCallersGetTheirOwnReplies(t *testing.T) {
	ctx, client, key := begin(t)
	set(t, client, key, "v")
	awaitCarrier(t, client, key, "socket")
	// This miss lasts until it is cancelled, or the node stops waiting.
	waiting, cancel := context.WithCancel(ctx)
	missed := make(chan error)
	go func() { missed <- second(client.Get(waiting, "origin/endless-callers")) }()
	var callers sync.WaitGroup
	for caller := range 64 {
		callers.Add(1)
		go func() {
			defer callers.Done()
			own := fmt.Sprint(key, caller)
			value := strings.Repeat(own, caller*20)
			_, err := client.Set(ctx, own, []byte(value))
			for round := 0; round < 20 && err == nil; round++ {
				// The late reply of an abandoned call must reach no other.
				brief, cancel := context.WithTimeout(ctx, time.Duration(round)*50*time.Microsecond)
				client.Get(brief, key)
				cancel()
				var entry holdfast.Entry
				if entry, err = client.Get(ctx, own); err == nil && string(entry.Value) != value {
					err = fmt.Errorf("%s has the value %.50q", own, entry.Value)
				}
			}
			if err != nil {
				t.Error(err)
			}
		}()
	}
	callers.Wait()
	cancel()
	if err := <-missed; !errors.Is(err, holdfast.ErrUpstream) {
		fails(t, err, context.Canceled)
	}
}

func TestInvalidCallsSpareTheirStream(t *testing.T) {
	ctx, client, key := begin(t)
	set(t, client, key, "v")
	awaitCarrier(t, client, key, "socket")
	for _, err := range []error{
		second(client.Get(ctx, "")),
		second(client.BatchGet(ctx, strings.Split(strings.Repeat("k", 9000), ""))),
		second(client.Set(ctx, key, nil, holdfast.Tags(strings.Split(strings.Repeat("t", 9000), "")...))),
		second(client.Set(ctx, key, nil, holdfast.Tags("\xff"))),
		second(holdfast.New(holdfast.Config{Endpoints: shared.endpoints, NearCache: &holdfast.NearCache{MaxBytes: -1}})),
		second(holdfast.New(holdfast.Config{Endpoints: shared.endpoints, NearCache: &holdfast.NearCache{MaxStaleness: 2}})),
	} {
		fails(t, err, holdfast.ErrInvalid)
		equal(t, errors.Is(err, holdfast.ErrOutcomeUnknown), false)
	}
}

func TestOptionsOfGRPCStillApply(t *testing.T) {
	ctx, writer, key := begin(t)
	set(t, writer, key, "v")
	var streams atomic.Int64
	count := grpc.WithStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		streams.Add(1)
		return open(ctx, desc, conn, method, options...)
	})
	client := connect(t, holdfast.Config{
		Endpoints: shared.endpoints[:1], DialOptions: []grpc.DialOption{count}, NearCache: &holdfast.NearCache{},
	})
	check(t, client.Observe(writer.Token()))
	awaitNear(t, client, key, "v")
	equal(t, client.Carriers()[0], "grpc")
	equal(t, streams.Load() > 0, true)

	// Only the node can refuse this metadata.
	_, err := client.Get(metadata.AppendToOutgoingContext(ctx, "holdfast-token-bin", "invalid"), key)
	fails(t, err, holdfast.ErrInvalid)
	equal(t, get(t, client, key, holdfast.Linearizable()).IsNear, false)
	cancelled, cancel := context.WithCancel(ctx)
	cancel()
	fails(t, second(client.Get(cancelled, key)), context.Canceled)
	check(t, client.Close())
	fails(t, second(client.Get(ctx, key)), holdfast.ErrClosed)
}

// A lone caller reads the socket by itself, and must leave it in a state from which another can continue.
func TestReplyIsReadOnAfterItsCallerLeaves(t *testing.T) {
	t.Parallel()
	begun, left := make(chan struct{}), make(chan struct{})
	client := connect(t, holdfast.Config{Endpoints: newProxy(t, fakeNode(1, func(client net.Conn, call *pb.ExchangeCall) bool {
		answer := &pb.ExchangeReply_Answer{Answer: &pb.Answer{Value: call.GetGet().GetKey()}}
		content, _ := proto.Marshal(&pb.ExchangeResponse{Replies: []*pb.ExchangeReply{{Id: call.Id, Reply: answer}}})
		frame := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(content))), content...)
		client.Write(frame[:8])
		if string(answer.Answer.Value) == "halved" {
			begun <- struct{}{}
			<-left
		}
		client.Write(frame[8:])
		return true
	}))})
	isEchoed := func() bool {
		entry, _ := client.Get(t.Context(), t.Name())
		return string(entry.Value) == t.Name()
	}
	until(t, "the stream is open", isEchoed)
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		<-begun
		cancel()
	}()
	fails(t, second(client.Get(ctx, "halved")), context.Canceled)
	close(left)
	equal(t, isEchoed(), true)
}

func TestIdleClientNoticesTheEndOfItsStream(t *testing.T) {
	t.Parallel()
	var isClosed atomic.Bool
	client := connect(t, holdfast.Config{Endpoints: newProxy(t, fakeNode(1, func(client net.Conn, call *pb.ExchangeCall) bool {
		answer := &pb.ExchangeReply_Answer{Answer: &pb.Answer{Value: []byte("last")}}
		sendMessage(client, &pb.ExchangeResponse{Replies: []*pb.ExchangeReply{{Id: call.Id, Reply: answer}}})
		sendMessage(client, &pb.ExchangeResponse{Closing: true})
		io.Copy(io.Discard, client)
		isClosed.Store(true)
		return false
	}))})
	until(t, "the stream has answered", func() bool {
		entry, _ := client.Get(t.Context(), t.Name())
		return string(entry.Value) == "last"
	})
	until(t, "the client has closed the stream", isClosed.Load)
}
