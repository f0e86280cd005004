package holdfast

import (
	"context"
	"errors"
	"os"
	"time"
)

// readingTime is how long a caller reads for its own reply, and how long a stream may then stay unread.
const readingTime = 100 * time.Millisecond

// readerRole passes the right to read a stream between its own goroutine and a lone caller. That caller saves two
// switches of goroutines and the wake-up of a thread, which are a third of its cost.
//
// Someone has the role whenever a call or a ping waits. The stream's mutex guards isTaken and callID.
type readerRole struct {
	// socket is nil if the goroutine keeps the role: gRPC cannot interrupt a read, and invalidations must not wait.
	socket  *socketCarrier
	isTaken bool
	// callID is the call of the caller that has the role, or 0.
	callID uint64
	// turn gives the role to the goroutine.
	turn chan struct{}
}

// claimReader makes sure that someone reads, and returns true if that is this call's caller. It needs the mutex.
func (s *exchange) claimReader(id uint64, mayRead bool) bool {
	if s.reader.isTaken {
		return false
	}
	s.reader.isTaken = true
	if !mayRead {
		s.reader.turn <- struct{}{}
		return false
	}
	s.reader.callID = id
	return true
}

// readAsCaller returns when the mailbox has a result, the context ends, or the goroutine must take over.
func (s *exchange) readAsCaller(ctx context.Context, id uint64, limit time.Time, results mailbox) {
	socket := s.reader.socket
	socket.setReadDeadline(limit)
	if ctx.Done() != nil {
		defer context.AfterFunc(ctx, func() { s.interruptCaller(id) })()
	}
	for len(results) == 0 {
		message, err := readBufferedFrame(socket.reader)
		if err == nil {
			s.deliver(message)
		} else if err == errFrameExceedsBuffer || errors.Is(err, os.ErrDeadlineExceeded) {
			break
		} else {
			s.end(err)
			return
		}
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.reader.callID = 0
	if s.reader.isTaken = s.waiting > 0 || s.pong != nil; s.reader.isTaken {
		s.reader.turn <- struct{}{}
	}
}

func (s *exchange) interruptCaller(id uint64) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.reader.callID == id {
		s.reader.socket.setReadDeadline(processStart)
	}
}

// readInBackground starts with the role, and returns when the stream is closed.
func (s *exchange) readInBackground(closed <-chan struct{}) {
	for {
		message, err := s.carrier.receive()
		if err != nil {
			s.end(err)
			return
		}
		s.deliver(message)
		if s.reader.socket == nil || len(message.Replies) != 1 || !s.releaseReader() {
			continue
		}
		if !s.awaitReader(closed) {
			return
		}
		s.reader.socket.setReadDeadline(time.Time{})
	}
}

// releaseReader leaves the role to the next caller, unless something waits.
func (s *exchange) releaseReader() bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.reader.isTaken = s.waiting > 0 || s.pong != nil
	return !s.reader.isTaken
}

// awaitReader returns true once the goroutine has the role. It takes that of an idle stream, which the node may close.
func (s *exchange) awaitReader(closed <-chan struct{}) bool {
	var lastID uint64
	for {
		select {
		case <-s.reader.turn:
			return true
		case <-closed:
			return false
		case <-time.After(readingTime):
		}
		s.mutex.Lock()
		if s.lastID == lastID {
			s.claimReader(0, false)
		}
		lastID = s.lastID
		s.mutex.Unlock()
	}
}
