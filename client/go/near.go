package holdfast

import (
	"bytes"
	"container/list"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "holdfast/v1"
)

// NearCache configures a cache in the client's own memory, which the nodes keep current. It serves reads without options
// and hits of get-or-load. A session still reads its own writes, and a value never outlives its TTL.
type NearCache struct {
	// MaxBytes limits the memory of the entries. Defaults to 64 MiB.
	MaxBytes int64
	// MaxStaleness is how long an entry may be served after it was last proven current. Defaults to 2 seconds, and must
	// be at least 10 milliseconds.
	MaxStaleness time.Duration
}

const (
	minStaleness = 10 * time.Millisecond
	// entryOverhead is the memory of an entry besides its key, its value and its texts.
	entryOverhead = 600
)

// nearCache has the entries of a client and its sessions. docs/dev/exchange.md has its rules.
type nearCache struct {
	limits NearCache

	// mutex also guards the proofs of the sources, so that no read sees an entry with a proof that follows its removal.
	mutex sync.RWMutex
	byKey map[string]*nearEntry
	// queue is in the order of eviction. An entry that was used since its last turn goes to the back instead.
	queue list.List
	bytes int64
}

// nearEntry is one result that a stream has delivered.
type nearEntry struct {
	key      string
	source   *nearSource
	answer   *pb.Answer
	replica  *pb.Replica
	rawToken []byte
	token    Token
	sent     instant
	keep     time.Duration
	bytes    int64
	place    *list.Element

	isRemoved atomic.Bool
	wasUsed   atomic.Bool
	// hasHit means that the entry is in its source's list of hits. nextReport belongs to that source's goroutine.
	hasHit     atomic.Bool
	nextReport time.Duration
	// observer identifies the last session that has observed the token.
	observer atomic.Uint64
}

// usesNear reports whether the near cache may serve and keep a read.
func (c *Client) usesNear(ctx context.Context, options []ReadOption) bool {
	return c.pool.near != nil && len(options) == 0 && ctx.Err() == nil && !hasMetadata(ctx)
}

// get sets the result and returns true, if the session may be served the key's entry.
func (n *nearCache) get(key string, session *session, result *Result) bool {
	n.mutex.RLock()
	entry := n.byKey[key]
	if entry == nil {
		n.mutex.RUnlock()
		return false
	}
	proof := entry.source.proof
	n.mutex.RUnlock()

	now := instantOf(time.Now())
	elapsed, isSteady := now.since(entry.sent)
	staleness, isProven := proof.staleness(now)
	if !isSteady || elapsed >= entry.keep || !isProven || staleness > n.limits.MaxStaleness || !session.isCoveredBy(proof.position) {
		return false
	}
	// The session's next read of the key may reach a node that is behind.
	if identity := session.identity.Load(); entry.observer.Load() != identity {
		session.observe(entry.rawToken)
		entry.observer.Store(identity)
	}
	// Most hits write nothing to the entry, which other cores are reading.
	if !entry.wasUsed.Load() {
		entry.wasUsed.Store(true)
	}
	if !entry.hasHit.Load() && entry.hasHit.CompareAndSwap(false, true) {
		entry.source.addHits(entry)
	}
	entry.serve(elapsed, staleness, result)
	return true
}

// serve sets a result that shares no memory with the entry, and whose times are those of the present.
func (e *nearEntry) serve(elapsed, staleness time.Duration, result *Result) {
	own := new(struct {
		answer  answerSpace
		replica replicaSpace
	})
	answer, stored, passed := &own.answer, e.answer, elapsed.Milliseconds()
	answer.Value, answer.ContentType, answer.Upstream = bytes.Clone(stored.Value), stored.ContentType, stored.Upstream
	answer.State, answer.Version, answer.Stored = stored.State, stored.Version, stored.Stored
	answer.AgeMs = stored.AgeMs + uint64(passed)
	if stored.TtlMs != nil {
		answer.ttl, answer.TtlMs = *stored.TtlMs-passed, &answer.ttl
	}
	if stored.ExpiresInMs != nil {
		answer.expiry, answer.ExpiresInMs = *stored.ExpiresInMs-min(*stored.ExpiresInMs, uint64(passed)), &answer.expiry
	}
	if stored.LastError != nil {
		answer.LastError = proto.Clone(stored.LastError).(*pb.LastError)
	}
	replica := &own.replica
	replica.NodeId, replica.Region = e.replica.GetNodeId(), e.replica.GetRegion()
	replica.Role, replica.Revision = e.replica.GetRole(), e.replica.GetRevision()
	replica.lag, replica.ReplicaLagMs = uint64(staleness.Milliseconds())+1, &replica.lag

	result.set(&answer.Answer, &replica.Replica, e.token, 0)
	result.IsNear, result.VerifiedWithin = true, staleness
}

// The methods below need the mutex.

func (n *nearCache) add(entry *nearEntry) {
	entry.bytes = int64(entryOverhead + len(entry.key) + cap(entry.answer.Value) + len(entry.answer.ContentType) +
		len(entry.rawToken) + len(entry.token))
	if entry.bytes > n.limits.MaxBytes {
		return
	}
	// Hits take no lock to mark an entry, so the second chances need a limit.
	for chances := n.queue.Len(); n.bytes+entry.bytes > n.limits.MaxBytes; chances-- {
		if oldest := n.queue.Front().Value.(*nearEntry); chances > 0 && oldest.wasUsed.Swap(false) {
			n.queue.MoveToBack(oldest.place)
		} else {
			n.remove(oldest)
		}
	}
	n.byKey[entry.key], entry.place = entry, n.queue.PushBack(entry)
	n.bytes += entry.bytes
	entry.source.entries++
}

func (n *nearCache) remove(entry *nearEntry) {
	delete(n.byKey, entry.key)
	n.queue.Remove(entry.place)
	entry.isRemoved.Store(true)
	n.bytes -= entry.bytes
	entry.source.entries--
}

func (n *nearCache) removeKey(key []byte) {
	if entry := n.byKey[string(key)]; entry != nil {
		n.remove(entry)
	}
}

func (n *nearCache) removeAllOf(source *nearSource) {
	for place := n.queue.Front(); source.entries > 0; {
		entry := place.Value.(*nearEntry)
		if place = place.Next(); entry.source == source {
			n.remove(entry)
		}
	}
}
