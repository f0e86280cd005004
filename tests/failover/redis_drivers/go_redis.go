// Drives go-redis. Arguments: the mode, the key prefix, then the addresses.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func connect(ctx context.Context, mode string, nodes []string) redis.UniversalClient {
	// manual: begin
	options := redis.UniversalOptions{
		Addrs:       nodes,
		DialTimeout: time.Second,
		ReadTimeout: 500 * time.Millisecond,
		MaxRetries:  -1,
	}
	switch mode {
	case "sentinel":
		options.MasterName = "mymaster"
		return redis.NewFailoverClient(options.Failover())
	case "cluster":
		client := redis.NewClusterClient(options.Cluster())
		go func() {
			for range time.Tick(500 * time.Millisecond) {
				client.ReloadState(ctx)
			}
		}()
		return client
	default:
		return redis.NewClient(options.Simple())
	}
	// manual: end
}

func main() {
	ctx := context.Background()
	client := connect(ctx, os.Args[1], os.Args[3:])
	for number := 0; ; number++ {
		key := fmt.Sprint(os.Args[2], number)
		if err := client.Set(ctx, key, number, 0).Err(); err != nil {
			fmt.Println("error", err)
		} else {
			fmt.Println("ack", key, number)
		}
		time.Sleep(50 * time.Millisecond)
	}
}
