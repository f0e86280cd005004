package holdfast

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
)

// Token is a position in the cluster's history. It is text that fits a header or a cookie, and that the command line
// and the other client libraries accept. It is not a credential. The empty token records nothing.
type Token string

// NewSession returns a client that shares c's connections, and has seen nothing. It needs no Close of its own.
func (c *Client) NewSession() *Client {
	other := *c
	other.session = newSession()
	return &other
}

// Token returns what the session has read and written.
func (c *Client) Token() Token {
	return tokenOf(c.session.token())
}

// Observe makes the session's later reads see at least what the token records.
func (c *Client) Observe(token Token) error {
	raw, err := token.decode()
	c.session.observe(raw)
	return err
}

const tokenFormat = 1

func tokenOf(raw []byte) Token {
	return Token(base64.RawURLEncoding.EncodeToString(raw))
}

func (t Token) decode() ([]byte, error) {
	raw, err := base64.RawURLEncoding.DecodeString(string(t))
	if t != "" && (err != nil || parseToken(raw, nil) == nil) {
		return nil, invalid("%.64q is not a session token", t)
	}
	return raw, nil
}

// parseToken appends the epoch to the empty values, and then pairs of a number and a revision. It returns nil if raw is not
// a token.
func parseToken(raw []byte, values []uint64) []uint64 {
	if len(raw) == 0 || raw[0] != tokenFormat {
		return nil
	}
	for raw = raw[1:]; len(raw) > 0; {
		value, length := binary.Uvarint(raw)
		isNumber := len(values)%2 == 1
		if length <= 0 || isNumber && value >= 4096 {
			return nil
		}
		values, raw = append(values, value), raw[length:]
	}
	if len(values)%2 == 0 {
		return nil
	}
	return values
}

// position is the parsed token that says which changes the entries of a stream reflect.
type position struct {
	raw    []byte
	values []uint64
}

// parsePosition returns nil if raw is not a token.
func parsePosition(raw []byte) *position {
	if values := parseToken(raw, nil); values != nil {
		return &position{raw, values}
	}
	return nil
}

var sessionIdentities atomic.Uint64

// session merges tokens, as GetRequest.token in cache.proto describes.
type session struct {
	// identity is unique in the process, and changes when the session forgets what it has observed.
	identity atomic.Uint64
	// coveredBy caches the last position that has passed isCoveredBy. It is nil after a change.
	coveredBy atomic.Pointer[position]

	mutex     sync.Mutex
	epoch     uint64
	revisions map[uint64]uint64
	// encoded caches the token. It is nil after a change.
	encoded []byte
	// lastObserved is a token that changes nothing. The replies of one message share theirs.
	lastObserved []byte
}

func newSession() *session {
	s := &session{}
	s.identity.Store(sessionIdentities.Add(1))
	return s
}

// observe keeps raw, which must not change afterwards.
func (s *session) observe(raw []byte) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if bytes.Equal(raw, s.lastObserved) {
		return
	}
	var space [65]uint64
	values := parseToken(raw, space[:0])
	if values == nil || values[0] < s.epoch {
		return
	}
	if values[0] > s.epoch || s.revisions == nil {
		s.epoch, s.revisions = values[0], map[uint64]uint64{}
		s.changed()
	}
	for i := 1; i < len(values); i += 2 {
		if revision, ok := s.revisions[values[i]]; !ok || revision < values[i+1] {
			s.revisions[values[i]] = values[i+1]
			s.changed()
		}
	}
	s.lastObserved = raw
}

// changed needs the mutex.
func (s *session) changed() {
	s.encoded, s.lastObserved = nil, nil
	s.coveredBy.Store(nil)
}

// isCoveredBy reports whether the position has reached the session's revision in each shard that it names.
func (s *session) isCoveredBy(p *position) bool {
	if s.coveredBy.Load() == p {
		return true
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.revisions != nil && s.epoch != p.values[0] {
		return false
	}
	for pair := range slices.Chunk(p.values[1:], 2) {
		if s.revisions[pair[0]] > pair[1] {
			return false
		}
	}
	s.coveredBy.Store(p)
	return true
}

func (s *session) token() []byte {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.encoded == nil && s.revisions != nil {
		s.encoded = binary.AppendUvarint([]byte{tokenFormat}, s.epoch)
		for _, number := range slices.Sorted(maps.Keys(s.revisions)) {
			s.encoded = binary.AppendUvarint(binary.AppendUvarint(s.encoded, number), s.revisions[number])
		}
	}
	return s.encoded
}

// forgetIfRefused starts the session again if the cluster does not know the sent token, as after a restore. Otherwise
// no later read could succeed.
func (s *session) forgetIfRefused(sent []byte, err error) {
	if reason := reasonOf(err); reason != "TOKEN_EPOCH" && reason != "TOKEN_AHEAD" {
		return
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if values := parseToken(sent, nil); values != nil && values[0] == s.epoch {
		s.epoch, s.revisions = 0, nil
		s.changed()
		s.identity.Store(sessionIdentities.Add(1))
	}
}
