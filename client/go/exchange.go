package holdfast

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protowire"

	pb "holdfast/v1"
)

const (
	// maxUnansweredCalls stays below the number at which a node stops reading, so that slow misses delay no other call.
	maxUnansweredCalls = 3000
	maxUnansweredBytes = 8 << 20
	// promptBytes fit into any send buffer, so a write cannot block while no more are unanswered.
	promptBytes = 8 << 10
	// callHeaderBytes bounds what a frame adds to a request.
	callHeaderBytes = 48
)

// exchange is one Exchange stream. docs/dev/exchange.md describes the protocol.
//
// A caller writes by itself unless another is writing, or the write might block. Whoever has the [readerRole] reads, and
// never waits for a caller.
type exchange struct {
	lane    *lane
	carrier carrier
	close   context.CancelFunc
	// usable ends when the stream takes no more calls. It stays open for the callers that still wait.
	usable    context.Context
	endUsable context.CancelFunc
	// source is nil without a near cache.
	source *nearSource
	// answered is a buffer of the reader.
	answered []answeredCall

	mutex  sync.Mutex
	lastID uint64
	// unanswered also has the calls whose callers have left, and waiting counts the others.
	unanswered      map[uint64]unansweredCall
	unansweredBytes int
	waiting         int
	isRetired       bool
	// pong is closed by the response to a ping.
	pong chan struct{}

	reader    readerRole
	outbox    outbox
	spare     []byte
	isWriting bool
	// wokeSeveral means that the last message had several replies, whose callers are likely to call again.
	wokeSeveral bool
}

type unansweredCall struct {
	// results is nil if no caller waits.
	results     mailbox
	field       protowire.Number
	bytes       int
	sent        instant
	trackedKeys [][]byte
}

type answeredCall struct {
	unansweredCall
	reply *pb.ExchangeReply
}

func startExchange(l *lane, carrier carrier, closed <-chan struct{}, closeCarrier context.CancelFunc) *exchange {
	s := &exchange{lane: l, carrier: carrier, close: closeCarrier, unanswered: map[uint64]unansweredCall{}}
	s.usable, s.endUsable = context.WithCancel(l.conn.usable)
	s.reader = readerRole{isTaken: true, turn: make(chan struct{}, 1)}
	if near := l.pool.near; near == nil {
		s.reader.socket, _ = carrier.(*socketCarrier)
	} else {
		s.source = &nearSource{cache: near}
		l.pool.spawn(func() { s.source.keepProven(s) })
	}
	l.pool.spawn(func() { s.readInBackground(closed) })
	return s
}

// submit sends a call, whose result goes to the mailbox unless that is nil or the call is abandoned. It returns the
// call's ID, or 0 if the stream cannot take it. With mayRead, it may wait for the result, for readingTime or half of the
// time left.
func (s *exchange) submit(ctx context.Context, call *encodedCall, now, deadline time.Time, results mailbox, mayRead bool) uint64 {
	s.mutex.Lock()
	if s.isRetired || len(s.unanswered) >= maxUnansweredCalls || s.unansweredBytes >= maxUnansweredBytes {
		s.mutex.Unlock()
		return 0
	}
	s.lastID++
	id, bytes := s.lastID, callHeaderBytes+len(call.request)
	s.unanswered[id] = unansweredCall{results, call.field, bytes, instantOf(now), call.trackedKeys}
	s.unansweredBytes += bytes
	if results != nil {
		s.waiting++
	}
	timeout := deadline.Sub(now)
	s.outbox.add(id, call, timeout, s.lane.valueBytesMax)
	isReader := s.claimReader(id, mayRead)
	s.flushAndUnlock()
	if isReader {
		s.readAsCaller(ctx, id, now.Add(min(readingTime, timeout/2)), results)
	}
	return id
}

// abandon returns false if the call's result is on its way to the mailbox.
func (s *exchange) abandon(id uint64) bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	call := s.unanswered[id]
	if call.results == nil {
		return false
	}
	call.results = nil
	s.unanswered[id] = call
	s.waiting--
	s.closeIfDrained()
	return true
}

// ping returns a channel that is closed when the node has responded to an empty message.
func (s *exchange) ping() <-chan struct{} {
	pong := make(chan struct{})
	s.mutex.Lock()
	s.pong = pong
	s.outbox.addEmpty()
	s.claimReader(0, false)
	s.flushAndUnlock()
	return pong
}

// retire sends later calls elsewhere, and drops the stream's entries from the near cache.
func (s *exchange) retire() {
	s.source.close()
	s.endUsable()
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.isRetired = true
	s.closeIfDrained()
}

// closeIfDrained needs the mutex.
func (s *exchange) closeIfDrained() {
	if s.isRetired && s.waiting == 0 {
		s.close()
	}
}

func (s *exchange) flushAndUnlock() {
	defer s.mutex.Unlock()
	if s.isWriting {
		return
	}
	s.isWriting = true
	if s.wokeSeveral || s.waiting > 1 {
		// Callers that are ready to run add their calls to this write.
		s.mutex.Unlock()
		runtime.Gosched()
		s.mutex.Lock()
	}
	if s.unansweredBytes <= promptBytes {
		s.writeOnce()
	}
	if s.isWriting = len(s.outbox.frames) > 0; s.isWriting {
		go s.writeAll()
	}
}

func (s *exchange) writeAll() {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for len(s.outbox.frames) > 0 {
		s.writeOnce()
	}
	s.isWriting = false
}

// writeOnce needs the mutex, and releases it during the write.
func (s *exchange) writeOnce() {
	frames := s.outbox.take(s.spare)
	s.mutex.Unlock()
	s.carrier.send(frames)
	s.mutex.Lock()
	if s.spare = frames; cap(frames) > readBufferBytes {
		s.spare = nil
	}
}

// deliver needs the reader's role.
func (s *exchange) deliver(message *pb.ExchangeResponse) {
	s.answered = s.match(message, s.answered[:0])
	s.source.apply(message, s.answered)
	if message.Closing {
		s.retire()
	}
	for _, call := range s.answered {
		if call.results != nil {
			call.results.put(s.resultOf(call, message, len(s.answered) > 1))
		}
	}
	clear(s.answered)
}

// match appends the calls that a message answers.
func (s *exchange) match(message *pb.ExchangeResponse, answered []answeredCall) []answeredCall {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, reply := range message.Replies {
		if call, ok := s.unanswered[reply.Id]; ok {
			delete(s.unanswered, reply.Id)
			if s.unansweredBytes -= call.bytes; call.results != nil {
				s.waiting--
			}
			answered = append(answered, answeredCall{call, reply})
		}
	}
	if message.Version > 0 && s.pong != nil {
		close(s.pong)
		s.pong = nil
	}
	s.wokeSeveral = len(answered) > 1
	s.closeIfDrained()
	return answered
}

// resultOf returns what the unary method would. With isShared, the message has the results of other callers too.
func (s *exchange) resultOf(call answeredCall, message *pb.ExchangeResponse, isShared bool) attemptResult {
	result := attemptResult{conn: s.lane.conn, wasSent: true}
	var field protowire.Number
	switch reply := call.reply.Reply.(type) {
	case *pb.ExchangeReply_Answer:
		response := &pb.GetResponse{Answer: reply.Answer, Replica: message.Replica, Token: message.Token}
		if isShared {
			response.Replica = copyReplica(message.Replica)
		}
		field, result.response = getField, response
	case *pb.ExchangeReply_Get:
		field, result.response = getField, reply.Get
	case *pb.ExchangeReply_BatchGet:
		field, result.response = batchGetField, reply.BatchGet
	case *pb.ExchangeReply_Set:
		field, result.response = setField, reply.Set
	case *pb.ExchangeReply_Delete:
		field, result.response = deleteField, reply.Delete
	case *pb.ExchangeReply_Invalidate:
		field, result.response = invalidateField, reply.Invalidate
	case *pb.ExchangeReply_Sync:
		field, result.response = syncField, reply.Sync
	case *pb.ExchangeReply_Large:
		if result.resendOn = bulkRoute; s.lane.valueBytesMax == 0 {
			result.resendOn = unaryRoute
		}
		return result
	case *pb.ExchangeReply_Error:
		// An endpoint may be a load balancer, where only a new stream can reach another node.
		if result.failure = fromKeyError(reply.Error); result.failure.isNodeFault() && s.lane.conn.node.isEndpoint {
			s.retire()
		}
		return result
	}
	if field != call.field {
		s.retire()
		result.response = nil
		result.failure = &Error{Code: codes.Internal, Message: s.lane.conn.node.address + " sent a reply of the wrong type"}
	}
	return result
}

// end gives a result to every caller that still waits.
func (s *exchange) end(cause error) {
	s.retire()
	s.close()
	result := attemptResult{conn: s.lane.conn, resendOn: unaryRoute}
	if cause != errStreamDone {
		message := fmt.Sprintf("the stream to %s ended: %v", s.lane.conn.node.address, cause)
		result = attemptResult{conn: s.lane.conn, wasSent: true, failure: &Error{Code: codes.Unavailable, Message: message}}
		// The error is not that of any one call, and the connection is healthy.
		if errors.As(cause, new(*streamRefusal)) {
			result.failure.Code = codes.Canceled
		}
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, call := range s.unanswered {
		if call.results != nil {
			call.results.put(result)
		}
	}
	s.unanswered, s.waiting = nil, 0
}
