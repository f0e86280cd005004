package holdfast

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "holdfast/v1"
)

const (
	// A frame starts with a flag and the length of its content.
	prefixBytes  = 5
	messageFlag  = 0
	trailersFlag = 0x80

	// These are the nodes' limits.
	maxMessageCalls = 1024
	maxMessageKeys  = 8192
	maxBatchKeys    = 1000

	// maxSharedBytes is the size of the largest request or reply that may delay others on a shared stream.
	maxSharedBytes = 128 << 10
	// readBufferBytes fits every message of a shared stream.
	readBufferBytes = 2 * maxSharedBytes
)

// The fields of ExchangeRequest and ExchangeCall.
const (
	callsField protowire.Number = 1

	idField            protowire.Number = 1
	timeoutField       protowire.Number = 2
	getField           protowire.Number = 4
	setField           protowire.Number = 5
	deleteField        protowire.Number = 6
	invalidateField    protowire.Number = 7
	batchGetField      protowire.Number = 9
	syncField          protowire.Number = 10
	trackField         protowire.Number = 11
	valueBytesMaxField protowire.Number = 12
)

// errStreamDone means that the node has ended the stream, and had begun none of the unanswered calls.
var errStreamDone = errors.New("the node ended the stream")

var errFrameExceedsBuffer = errors.New("the frame exceeds the buffer")

// encodedCall is a request in the form that any stream can carry. Callers encode it before they take a stream's lock.
type encodedCall struct {
	// field is the request's place in ExchangeCall, or 0 if it must be a unary call.
	field   protowire.Number
	request []byte
	// listedKeys counts towards maxMessageKeys.
	listedKeys int
	// trackedKeys has the key of each result, if the near cache may keep them.
	trackedKeys [][]byte
}

// encodeCall reuses the buffer. A request that could break a stream is left to a unary call, which reports why it is
// invalid.
func encodeCall(request proto.Message, isTracked bool, buffer []byte) encodedCall {
	call := encodedCall{request: buffer[:0]}
	switch request := request.(type) {
	case *pb.GetRequest:
		if call.field = getField; isTracked {
			call.trackedKeys = [][]byte{request.Key}
		}
	case *pb.BatchGetRequest:
		if call.field, call.listedKeys = batchGetField, len(request.Keys); isTracked {
			call.trackedKeys = request.Keys
		}
	case *pb.SyncRequest:
		call.field, call.listedKeys = syncField, len(request.ReadKeys)
	case *pb.SetRequest:
		if len(request.Value) > maxSharedBytes {
			return call
		}
		call.field = setField
	case *pb.DeleteRequest:
		call.field = deleteField
	case *pb.InvalidateRequest:
		call.field = invalidateField
	default:
		return call
	}
	var err error
	call.request, err = proto.MarshalOptions{}.MarshalAppend(call.request, request)
	if err != nil || call.listedKeys > maxBatchKeys || len(call.request) > maxSharedBytes {
		call.field = 0
	}
	return call
}

// outbox packs calls into as few frames as the limits of a message allow.
type outbox struct {
	frames []byte
	// These describe the last frame. It takes no more calls if it has none.
	start, calls, keys int
}

func (o *outbox) add(id uint64, call *encodedCall, timeout time.Duration, valueBytesMax uint64) {
	if o.calls == 0 || o.calls == maxMessageCalls || o.keys+call.listedKeys > maxMessageKeys ||
		len(o.frames)-o.start > maxMessageBytes/2 {
		o.addEmpty()
	}
	var space [48]byte
	header := appendNumber(space[:0], idField, id)
	// Rounding up keeps the node from giving up first.
	header = appendNumber(header, timeoutField, uint64(min(max(timeout.Milliseconds(), 0)+1, 1<<32-1)))
	if call.trackedKeys != nil {
		header = appendNumber(header, trackField, 1)
	}
	if valueBytesMax > 0 && (call.field == getField || call.field == batchGetField) {
		header = appendNumber(header, valueBytesMaxField, valueBytesMax)
	}
	header = appendLength(header, call.field, len(call.request))
	o.frames = appendLength(o.frames, callsField, len(header)+len(call.request))
	o.frames = append(append(o.frames, header...), call.request...)
	binary.BigEndian.PutUint32(o.frames[o.start+1:], uint32(len(o.frames)-o.start-prefixBytes))
	o.calls++
	o.keys += call.listedKeys
}

// addEmpty adds a frame without calls, which the node answers at once.
func (o *outbox) addEmpty() {
	o.start, o.calls, o.keys = len(o.frames), 0, 0
	o.frames = append(o.frames, messageFlag, 0, 0, 0, 0)
}

// take returns the frames, and continues in the spare buffer.
func (o *outbox) take(spare []byte) []byte {
	frames := o.frames
	*o = outbox{frames: spare[:0]}
	return frames
}

func appendNumber(buffer []byte, field protowire.Number, value uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(buffer, field, protowire.VarintType), value)
}

func appendLength(buffer []byte, field protowire.Number, length int) []byte {
	return protowire.AppendVarint(protowire.AppendTag(buffer, field, protowire.BytesType), uint64(length))
}

// largeBuffers holds *[]byte, for the frames that exceed a reader's buffer.
var largeBuffers sync.Pool

// readFrame returns the next message. The frame with the trailers gives an error, which is errStreamDone for the status OK.
func readFrame(reader *bufio.Reader) (*pb.ExchangeResponse, error) {
	if message, err := readBufferedFrame(reader); err != errFrameExceedsBuffer {
		return message, err
	}
	size, _ := peekFrameSize(reader)
	buffer, _ := largeBuffers.Get().(*[]byte)
	if buffer == nil || cap(*buffer) < size {
		buffer = new([]byte)
		*buffer = make([]byte, size)
	}
	defer largeBuffers.Put(buffer)
	frame := (*buffer)[:size]
	if _, err := io.ReadFull(reader, frame); err != nil {
		return nil, err
	}
	return decodeFrame(frame)
}

// readBufferedFrame is readFrame for a frame that fits into the reader's buffer. It consumes nothing if a read fails, so
// another goroutine can continue after a timeout.
func readBufferedFrame(reader *bufio.Reader) (*pb.ExchangeResponse, error) {
	size, err := peekFrameSize(reader)
	if err != nil {
		return nil, err
	}
	if size > reader.Size() {
		return nil, errFrameExceedsBuffer
	}
	frame, err := reader.Peek(size)
	if err != nil {
		return nil, err
	}
	defer reader.Discard(size)
	return decodeFrame(frame)
}

// peekFrameSize includes the prefix.
func peekFrameSize(reader *bufio.Reader) (int, error) {
	prefix, err := reader.Peek(prefixBytes)
	if err != nil {
		return 0, err
	}
	flag, length := prefix[0], binary.BigEndian.Uint32(prefix[1:])
	if flag != messageFlag && flag != trailersFlag || length > maxMessageBytes {
		return 0, fmt.Errorf("invalid frame with the flag %#x and %d bytes", flag, length)
	}
	return prefixBytes + int(length), nil
}

func decodeFrame(frame []byte) (*pb.ExchangeResponse, error) {
	if frame[0] == trailersFlag {
		return nil, trailersError(string(frame[prefixBytes:]))
	}
	return decodeResponse(frame[prefixBytes:])
}

func trailersError(trailers string) error {
	var code, message string
	for line := range strings.Lines(trailers) {
		switch name, value, _ := strings.Cut(line, ":"); name {
		case "grpc-status":
			code = strings.TrimSpace(value)
		case "grpc-message":
			message = strings.TrimSpace(value)
		}
	}
	if code == "0" {
		return errStreamDone
	}
	return &streamRefusal{fmt.Sprintf("status %.8q: %.200s", code, message)}
}

// streamRefusal means that a node or a proxy has ended a stream with an error, while its connection worked.
type streamRefusal struct{ message string }

func (e *streamRefusal) Error() string { return e.message }
