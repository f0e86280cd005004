package holdfast

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "holdfast/v1"
)

// keptAt returns a cache with the key "key", which was read at the given time.
func keptAt(sent instant) *nearSource {
	limits := NearCache{MaxBytes: 1 << 20, MaxStaleness: time.Hour}
	source := &nearSource{cache: &nearCache{limits: limits, byKey: map[string]*nearEntry{}}, proof: proof{asked: sent}}
	answer := &pb.Answer{Value: []byte("v"), State: Fresh, AgeMs: 1000, TtlMs: proto.Int64(3_600_000), Stored: true}
	source.apply(
		&pb.ExchangeResponse{Token: []byte{1, 5, 0, 7}, Tracking: &pb.Tracking{LagMs: proto.Uint64(10), Position: []byte{1, 5, 0, 9}}},
		[]answeredCall{{
			unansweredCall{sent: sent, trackedKeys: [][]byte{[]byte("key")}},
			&pb.ExchangeReply{Reply: &pb.ExchangeReply_Answer{Answer: answer}, KeepMs: []uint32{3_600_000}},
		}},
	)
	return source
}

func TestSuspendOrClockJumpVoidsNearEntries(t *testing.T) {
	for jump, isServed := range map[time.Duration]bool{0: true, time.Minute: false, -time.Minute: false} {
		sent := instantOf(time.Now())
		sent.wall -= jump
		source := keptAt(sent)
		// A later proof does not restore the entry, whose lifetime may have passed.
		source.proof.asked = instantOf(time.Now())
		if source.cache.get("key", newSession(), &Result{}) != isServed {
			t.Errorf("after a jump of %v, the entry is served: %v", jump, !isServed)
		}
	}
}

func TestNearHitHasPresentTimesAndAdvancesItsSession(t *testing.T) {
	cache, session := keptAt(instantOf(time.Now().Add(-time.Minute))).cache, newSession()
	var hit Result
	if !cache.get("key", session, &hit) || tokenOf(session.token()) != tokenOf([]byte{1, 5, 0, 7}) {
		t.Fatalf("got %v, and the session has %v", hit, session.token())
	}
	if hit.Age < 61*time.Second || hit.Answer.GetTtlMs() > 3_540_000 || hit.VerifiedWithin < time.Minute+10*time.Millisecond {
		t.Fatalf("got %v a minute after the read", hit)
	}
	for _, step := range []struct {
		observed []byte
		isServed bool
	}{{[]byte{1, 5, 1, 99}, true}, {[]byte{1, 5, 0, 9}, true}, {[]byte{1, 5, 0, 10}, false}, {[]byte{1, 6, 0, 1}, false}} {
		if session.observe(step.observed); cache.get("key", session, &Result{}) != step.isServed {
			t.Fatalf("after the token %v, the entry is served: %v", step.observed, !step.isServed)
		}
	}
}
