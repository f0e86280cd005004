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
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"

	pb "example/holdfast/v1"
)

const prefix = "example/go/"
const tokenKey = "holdfast-token-bin"

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: example SERVICE_CONFIG HOST:PORT,HOST:PORT,...")
	}
	cache := connect(os.Args[1], strings.Split(os.Args[2], ","))
	started, changes := make(chan struct{}), make(chan string, 64)
	go watch(cache, started, changes)
	<-started

	ctx := context.Background()
	clientID := make([]byte, 16)
	_, err := rand.Read(clientID)
	check(err, nil)
	var token []byte
	lines := bufio.NewScanner(os.Stdin)
	for seq := uint64(1); lines.Scan(); seq++ {
		key := []byte(prefix + lines.Text())
		// The request ID makes gRPC's retries safe: the cluster applies the write once.
		id := &pb.RequestId{Client: clientID, Seq: seq, DoneBelow: seq}
		var header, trailer metadata.MD
		written, err := cache.Set(metadata.AppendToOutgoingContext(ctx, tokenKey, string(token)),
			&pb.SetRequest{Key: key, Value: []byte(lines.Text()), RequestId: id},
			grpc.Header(&header), grpc.Trailer(&trailer))
		check(err, trailer)
		if merged := header.Get(tokenKey); len(merged) > 0 {
			token = []byte(merged[0])
		} else {
			log.Print("the node does not merge session tokens; upgrade it")
			token = written.Token
		}

		// With the token, any node returns every write of this session.
		read, err := cache.Get(ctx, &pb.GetRequest{Key: key, Token: token}, grpc.Trailer(&trailer))
		check(err, trailer)
		fmt.Printf("read %s\n", read.Answer.Value)
		fmt.Printf("watched %s\n", <-changes)
	}
	check(lines.Err(), nil)
}

// connect balances calls over all nodes. For a DNS name, dial "dns:///NAME:7400" instead.
func connect(configPath string, addresses []string) pb.CacheServiceClient {
	config, err := os.ReadFile(configPath)
	check(err, nil)
	var state resolver.State
	for _, address := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	nodes := manual.NewBuilderWithScheme("static")
	nodes.InitialState(state)
	conn, err := grpc.Dial("static:///holdfast", grpc.WithResolvers(nodes), grpc.WithInsecure(),
		grpc.WithDefaultServiceConfig(string(config)),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(10<<20)))
	check(err, nil)
	return pb.NewCacheServiceClient(conn)
}

// watch sends the changed keys. If its node fails, it resumes on another from the last token.
func watch(cache pb.CacheServiceClient, started chan<- struct{}, changes chan<- string) {
	request := &pb.WatchRequest{Target: &pb.WatchRequest_Prefix{Prefix: []byte(prefix)}}
	for {
		stream, err := cache.Watch(context.Background(), request)
		for err == nil {
			var message *pb.WatchResponse
			if message, err = stream.Recv(); err != nil {
				break
			}
			if request.Token == nil {
				close(started)
			}
			for _, event := range message.Events {
				changes <- string(event.GetKey())
			}
			request.Token = message.Token
		}
		if status.Code(err) != codes.Unavailable {
			log.Fatal(err)
		}
		log.Printf("resuming the watch: %v", err)
		time.Sleep(200 * time.Millisecond)
	}
}

func check(err error, trailer metadata.MD) {
	if err != nil {
		log.Fatalf("%v (reason %v, applied %v)", err, trailer.Get("holdfast-reason"), trailer.Get("holdfast-applied"))
	}
}
