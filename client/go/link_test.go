package holdfast_test

import (
	"net"
	"sync/atomic"
	"testing"
	"time"
)

// link relays TCP connections to its nodes in turn, as a load balancer does.
type link struct {
	address string
	// bytesPerSecond limits each direction of each connection, unless it is 0.
	bytesPerSecond atomic.Int64
	// mutedBelow discards the responses on the connections with a lower number, counted from 0.
	mutedBelow  atomic.Int64
	connections atomic.Int64
	ended       atomic.Int64
	carried     atomic.Int64
}

func newLink(t *testing.T, nodes ...string) *link {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	t.Cleanup(func() { listener.Close() })
	l := &link{address: listener.Addr().String()}
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			number := l.connections.Add(1) - 1
			node, err := net.Dial("tcp", nodes[int(number)%len(nodes)])
			if err != nil {
				client.Close()
				continue
			}
			go l.carry(client, node, func() bool { return false })
			go l.carry(node, client, func() bool { return number < l.mutedBelow.Load() })
		}
	}()
	return l
}

// mute discards the responses on the open connections.
func (l *link) mute() { l.mutedBelow.Store(l.connections.Load()) }

// muteAll also discards those on later connections.
func (l *link) muteAll() { l.mutedBelow.Store(1 << 62) }

func (l *link) carry(source, sink net.Conn, isMuted func() bool) {
	defer l.ended.Add(1)
	defer sink.Close()
	buffer := make([]byte, 16<<10)
	var free time.Time
	for {
		n, err := source.Read(buffer)
		if err != nil {
			return
		}
		l.carried.Add(int64(n))
		if rate := l.bytesPerSecond.Load(); rate > 0 {
			// The allowance makes up for late wake-ups.
			if earliest := time.Now().Add(-100 * time.Millisecond); free.Before(earliest) {
				free = earliest
			}
			free = free.Add(time.Duration(int64(n) * int64(time.Second) / rate))
			time.Sleep(time.Until(free))
		}
		if !isMuted() {
			sink.Write(buffer[:n])
		}
	}
}
