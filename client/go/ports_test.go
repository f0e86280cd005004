// The harnesses of all languages follow one rule. The ports from 10000 to 31999 form blocks of 100. A process owns a
// block while it listens on the block's first port, and hands out only the other ports of its own blocks.

package holdfast_test

import (
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"testing"
)

const lowestPort, blockSize, blockCount = 10_000, 100, 220

var reserved struct {
	sync.Mutex
	// owners keeps the listeners from the garbage collector, which would close them.
	owners []net.Listener
	// next is the next port to try, or a multiple of blockSize if the last block is used up.
	next int
}

// freeAddress returns an address that no other call or test process gets, so that a restarted node finds it free.
func freeAddress() string {
	reserved.Lock()
	defer reserved.Unlock()
	for {
		if reserved.next%blockSize == 0 {
			owner, first := claimBlock()
			reserved.owners, reserved.next = append(reserved.owners, owner), first+1
		}
		address := loopback(reserved.next)
		reserved.next++
		if probe, err := net.Listen("tcp", address); err == nil {
			probe.Close()
			return address
		}
	}
}

// claimBlock returns the listener that owns a block, and its port.
func claimBlock() (net.Listener, int) {
	start := rand.IntN(blockCount)
	for tried := range blockCount {
		first := lowestPort + (start+tried)%blockCount*blockSize
		if owner, err := net.Listen("tcp", loopback(first)); err == nil {
			return owner, first
		}
	}
	panic("no block from port 10000 to 31999 is free; end other test runs")
}

func loopback(port int) string { return fmt.Sprint("127.0.0.1:", port) }

func TestFreeAddressesDifferAndAreReserved(t *testing.T) {
	seen := map[int]bool{}
	for range 150 {
		port := int(netip.MustParseAddrPort(freeAddress()).Port())
		equal(t, port > 10_000 && port < 32_000 && port%100 > 0, true)
		if listener, err := net.Listen("tcp", loopback(port-port%100)); err == nil {
			listener.Close()
			t.Fatalf("another process can take the block of port %d", port)
		}
		seen[port] = true
	}
	equal(t, len(seen), 150)
}
