package holdfast

import (
	"encoding/base64"
	"encoding/binary"
	"maps"
	"slices"
	"sync"
)

// Token is a position in the cluster's history. It is text that fits a header or a cookie, and that the command line
// and the other client libraries accept. It is not a credential. The empty token records nothing.
type Token string

// NewSession returns a client that shares c's connections, and has seen nothing. It needs no Close of its own.
func (c *Client) NewSession() *Client {
	other := *c
	other.session = &session{}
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
	if t != "" && (err != nil || parseToken(raw) == nil) {
		return nil, invalid("%.64q is not a session token", t)
	}
	return raw, nil
}

// parseToken returns the epoch, followed by pairs of a number and a revision. It returns nil if raw is not a token.
func parseToken(raw []byte) []uint64 {
	if len(raw) == 0 || raw[0] != tokenFormat {
		return nil
	}
	var values []uint64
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

// session merges tokens, as GetRequest.token in cache.proto describes.
type session struct {
	mutex     sync.Mutex
	epoch     uint64
	revisions map[uint64]uint64
	// encoded caches the token. It is nil after a change.
	encoded []byte
}

func (s *session) observe(raw []byte) Token {
	values := parseToken(raw)
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if values == nil || values[0] < s.epoch {
		return tokenOf(raw)
	}
	if values[0] > s.epoch || s.revisions == nil {
		s.epoch, s.revisions, s.encoded = values[0], map[uint64]uint64{}, nil
	}
	for pair := range slices.Chunk(values[1:], 2) {
		if revision, ok := s.revisions[pair[0]]; !ok || revision < pair[1] {
			s.revisions[pair[0]], s.encoded = pair[1], nil
		}
	}
	return tokenOf(raw)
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
	if values := parseToken(sent); values != nil && values[0] == s.epoch {
		s.epoch, s.revisions, s.encoded = 0, nil, nil
	}
}
