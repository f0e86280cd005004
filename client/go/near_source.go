package holdfast

import (
	"bytes"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "holdfast/v1"
)

const (
	// maxReportedHits limits the keys that are reported at one time. The others wait for the next turn.
	maxReportedHits = 8 * maxBatchKeys
	// maxSyncInterval keeps the stream open. A node closes one that has had no call for 30 seconds.
	maxSyncInterval = 15 * time.Second
)

// nearSource connects one stream to the near cache. The methods apply and close accept a nil source.
type nearSource struct {
	cache *nearCache

	// The cache's mutex guards these.
	proof    proof
	entries  int
	isClosed bool

	hitsMutex sync.Mutex
	// hits has the entries that were served since the node was last told so.
	hits []*nearEntry
}

// proof says how current the entries of a stream are.
type proof struct {
	// asked is when the latest answered call was sent. The entries reflect the writes up to lag before that.
	asked  instant
	lag    time.Duration
	hasLag bool
	// position is nil if the node has sent none.
	position *position
}

func (p *proof) staleness(now instant) (staleness time.Duration, isProven bool) {
	elapsed, isSteady := now.since(p.asked)
	return elapsed + p.lag, isSteady && p.hasLag && p.position != nil
}

// apply takes a message of the stream, before any caller gets its reply.
func (s *nearSource) apply(message *pb.ExchangeResponse, answered []answeredCall) {
	tracking := message.Tracking
	if s == nil || tracking == nil {
		return
	}
	s.cache.mutex.Lock()
	defer s.cache.mutex.Unlock()
	if s.isClosed {
		return
	}
	if tracking.InvalidateAll {
		s.cache.removeAllOf(s)
	}
	for _, key := range tracking.Invalidated {
		s.cache.removeKey(key)
	}
	for _, call := range answered {
		if call.trackedKeys != nil {
			s.store(call, message)
		}
		if call.sent.monotonic > s.proof.asked.monotonic {
			s.proof.asked = call.sent
		}
	}
	s.proof.lag, s.proof.hasLag = milliseconds(tracking.GetLagMs()), tracking.LagMs != nil
	if s.proof.position == nil || !bytes.Equal(s.proof.position.raw, tracking.Position) {
		s.proof.position = parsePosition(tracking.Position)
	}
}

// store replaces the entries of a tracked read's keys. It needs the cache's mutex.
func (s *nearSource) store(call answeredCall, message *pb.ExchangeResponse) {
	answer, replica, rawToken := call.reply.GetAnswer(), message.Replica, message.Token
	batch := call.reply.GetBatchGet()
	if get := call.reply.GetGet(); get != nil {
		answer, replica, rawToken = get.Answer, get.Replica, get.Token
	} else if batch != nil {
		replica, rawToken = batch.Replica, batch.Token
	}
	// The caller gets the originals, and may change them.
	replica, token := copyReplica(replica), tokenOf(rawToken)
	for i, key := range call.trackedKeys {
		s.cache.removeKey(key)
		if i >= len(call.reply.KeepMs) || call.reply.KeepMs[i] == 0 {
			continue
		}
		if batch != nil && i < len(batch.Results) {
			answer = batch.Results[i].GetAnswer()
		} else if i > 0 {
			answer = nil
		}
		if answer != nil {
			s.cache.add(&nearEntry{
				key: string(key), source: s, answer: proto.Clone(answer).(*pb.Answer), replica: replica,
				rawToken: rawToken, token: token, sent: call.sent, keep: milliseconds(uint64(call.reply.KeepMs[i])),
			})
		}
	}
}

// close drops the stream's entries, and keeps no later ones.
func (s *nearSource) close() {
	if s == nil {
		return
	}
	s.cache.mutex.Lock()
	defer s.cache.mutex.Unlock()
	s.isClosed = true
	s.cache.removeAllOf(s)
}

// keepProven renews the proof and reports the hits, for as long as the stream is usable.
func (s *nearSource) keepProven(stream *exchange) {
	ticker := time.NewTicker(min(s.cache.limits.MaxStaleness/4, maxSyncInterval))
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
		case <-stream.usable.Done():
			return
		}
		s.cache.mutex.RLock()
		hasEntries := s.entries > 0
		s.cache.mutex.RUnlock()
		if keys := s.takeHits(); hasEntries {
			sendSyncs(stream, keys)
		}
	}
}

// sendSyncs sends at least one request. The stream applies the replies, so nothing waits for them.
func sendSyncs(stream *exchange, keys [][]byte) {
	for isFirst := true; isFirst || len(keys) > 0; isFirst = false {
		count, size := 0, 0
		for ; count < min(len(keys), maxBatchKeys) && size < maxSharedBytes/2; count++ {
			size += len(keys[count])
		}
		call := encodeCall(&pb.SyncRequest{ReadKeys: keys[:count]}, false, nil)
		now := time.Now()
		stream.submit(stream.usable, &call, now, now.Add(overdueTime), nil, false)
		keys = keys[count:]
	}
}

func (s *nearSource) addHits(entries ...*nearEntry) {
	s.hitsMutex.Lock()
	defer s.hitsMutex.Unlock()
	s.hits = append(s.hits, entries...)
}

// takeHits returns the keys whose hits are due for a report.
func (s *nearSource) takeHits() (keys [][]byte) {
	s.hitsMutex.Lock()
	hits := s.hits
	s.hits = nil
	s.hitsMutex.Unlock()

	now := time.Since(processStart)
	hits = slices.DeleteFunc(hits, func(entry *nearEntry) bool {
		if entry.isRemoved.Load() {
			return true
		}
		if now < entry.nextReport || len(keys) == maxReportedHits {
			return false
		}
		keys = append(keys, []byte(entry.key))
		entry.nextReport = now + reportInterval(entry.answer)
		entry.hasHit.Store(false)
		return true
	})
	s.addHits(hits...)
	return keys
}

// reportInterval is an eighth of the value's lifetime, and at most a minute.
func reportInterval(answer *pb.Answer) time.Duration {
	if answer.TtlMs == nil {
		return time.Minute
	}
	return milliseconds(min((answer.AgeMs+uint64(*answer.TtlMs))/8, 60_000))
}
