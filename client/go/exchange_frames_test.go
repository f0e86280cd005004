package holdfast

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "holdfast/v1"
)

func frame(flag byte, content []byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{flag}, uint32(len(content))), content...)
}

// choppedReader returns pieces of random lengths.
type choppedReader struct {
	io.Reader
	random *rand.Rand
}

func (r choppedReader) Read(buffer []byte) (int, error) {
	return r.Reader.Read(buffer[:1+r.random.IntN(len(buffer))])
}

func TestFramesSurviveAnySplitAndDamage(t *testing.T) {
	for seed := range uint64(300) {
		random := rand.New(rand.NewPCG(seed, 0))
		open := func(wire []byte) *bufio.Reader {
			return bufio.NewReaderSize(choppedReader{bytes.NewReader(wire), random}, 64)
		}
		var wire []byte
		messages := make([]*pb.ExchangeResponse, 1+random.IntN(5))
		for i := range messages {
			messages[i] = &pb.ExchangeResponse{Token: bytes.Repeat([]byte{byte(i)}, random.IntN(130))}
			content, _ := proto.Marshal(messages[i])
			wire = append(wire, frame(messageFlag, content)...)
		}
		wire = append(wire, frame(trailersFlag, []byte("other: 1\r\ngrpc-status: 0\r\n"))...)

		// The comparison follows all reads, because the messages must not refer to the reader's buffers.
		reader, read := open(wire), make([]*pb.ExchangeResponse, len(messages))
		for i := range read {
			read[i], _ = readFrame(reader)
		}
		for i := range read {
			if !proto.Equal(read[i], messages[i]) {
				t.Fatalf("seed %d: got %v, want %v", seed, read[i], messages[i])
			}
		}
		if _, err := readFrame(reader); err != errStreamDone {
			t.Fatalf("seed %d: the trailers gave %v", seed, err)
		}

		end := func(wire []byte) (err error) {
			for reader := open(wire); err == nil; {
				_, err = readFrame(reader)
			}
			return err
		}
		if err := end(wire[:random.IntN(len(wire))]); err != io.EOF && err != io.ErrUnexpectedEOF {
			t.Fatalf("seed %d: a truncated stream gave %v", seed, err)
		}
		// Damage may go unnoticed, but must not cause a panic or an endless loop.
		wire[random.IntN(len(wire))] ^= 1 << random.IntN(8)
		end(wire)
	}
}

// fillRandomly sets about half of the fields of a message, so it also covers those that the protocol gains later.
func fillRandomly(message protoreflect.Message, random *rand.Rand) {
	descriptors := message.Descriptor().Fields()
	for _, i := range random.Perm(descriptors.Len()) {
		field := descriptors.Get(i)
		if field.IsMap() || random.IntN(2) == 0 {
			continue
		}
		if !field.IsList() {
			message.Set(field, randomValue(field, message.NewField(field), random))
			continue
		}
		for list := message.Mutable(field).List(); random.IntN(4) > 0; {
			list.Append(randomValue(field, list.NewElement(), random))
		}
	}
}

func randomValue(field protoreflect.FieldDescriptor, empty protoreflect.Value, random *rand.Rand) protoreflect.Value {
	number := random.Uint64() >> random.IntN(65)
	text := strings.Repeat(string(rune('a'+number%26)), random.IntN(3)*70)
	if field.Kind() == protoreflect.MessageKind {
		fillRandomly(empty.Message(), random)
		return empty
	}
	return protoreflect.ValueOf(map[protoreflect.Kind]any{
		protoreflect.BoolKind: true, protoreflect.EnumKind: protoreflect.EnumNumber(number % 8),
		protoreflect.Int32Kind: int32(number), protoreflect.Uint32Kind: uint32(number),
		protoreflect.Int64Kind: -int64(number), protoreflect.Uint64Kind: number,
		protoreflect.StringKind: text, protoreflect.BytesKind: append([]byte{}, text...),
	}[field.Kind()])
}

func TestDecoderAgreesWithProtobuf(t *testing.T) {
	for seed := range uint64(2000) {
		random, want := rand.New(rand.NewPCG(seed, 0)), &pb.ExchangeResponse{}
		fillRandomly(want.ProtoReflect(), random)
		want.ProtoReflect().SetUnknown(appendNumber(nil, 100, seed))
		wire, _ := proto.Marshal(want)
		got, err := decodeResponse(wire)
		for range 3 {
			wire[random.IntN(len(wire))] = byte(random.Uint32())
			decodeResponse(wire)
		}
		clear(wire)
		for _, reply := range got.Replies {
			for _, result := range reply.GetBatchGet().GetResults() {
				_ = append(result.GetAnswer().GetValue(), "must not reach the next value"...)
			}
		}
		if err != nil || !proto.Equal(got, want) {
			t.Fatalf("seed %d: got %v and %v, want %v", seed, err, got, want)
		}
	}
}

func TestInvalidFramesAreRefused(t *testing.T) {
	for _, wire := range [][]byte{
		frame(1, nil),
		frame(0x81, []byte("grpc-status: 0")),
		frame(messageFlag, []byte{0xff}),
		frame(trailersFlag, nil),
		frame(trailersFlag, []byte("grpc-status: 14")),
		binary.BigEndian.AppendUint32([]byte{messageFlag}, maxMessageBytes+1),
		{trailersFlag, 0xff, 0xff, 0xff, 0xff},
	} {
		_, err := readFrame(bufio.NewReader(bytes.NewReader(wire)))
		if err == nil || err == errStreamDone || errors.Is(err, io.EOF) {
			t.Errorf("%q gave %v", wire, err)
		}
	}
}

func TestOutboxKeepsTheLimitsOfAMessage(t *testing.T) {
	get, batch := &pb.GetRequest{Key: []byte("key")}, &pb.BatchGetRequest{Keys: make([][]byte, maxBatchKeys)}
	set := &pb.SetRequest{Value: make([]byte, maxSharedBytes-100)}
	var box outbox
	var want []*pb.ExchangeCall
	add := func(count int, request proto.Message, call *pb.ExchangeCall) {
		encoded := encodeCall(request, call.Track, nil)
		for range count {
			call = proto.Clone(call).(*pb.ExchangeCall)
			call.Id, call.TimeoutMs = uint64(len(want))<<40, 1001
			box.add(call.Id, &encoded, time.Second, maxSharedBytes)
			want = append(want, call)
		}
	}
	add(2*maxMessageCalls+1, get, &pb.ExchangeCall{Call: &pb.ExchangeCall_Get{Get: get}, Track: true, ValueBytesMax: maxSharedBytes})
	add(20, batch, &pb.ExchangeCall{Call: &pb.ExchangeCall_BatchGet{BatchGet: batch}, ValueBytesMax: maxSharedBytes})
	box.addEmpty()
	add(90, set, &pb.ExchangeCall{Call: &pb.ExchangeCall_Set{Set: set}})

	var empty int
	for frames := box.take(nil); len(frames) > 0; {
		length, message, keys := binary.BigEndian.Uint32(frames[1:]), &pb.ExchangeRequest{}, 0
		if err := proto.Unmarshal(frames[prefixBytes:][:length], message); err != nil {
			t.Fatal(err)
		}
		for _, call := range message.Calls {
			if !proto.Equal(call, want[0]) {
				t.Fatalf("got %.200v, want %.200v", call, want[0])
			}
			want, keys = want[1:], keys+len(call.GetBatchGet().GetKeys())
		}
		if length > maxMessageBytes || len(message.Calls) > maxMessageCalls || keys > maxMessageKeys {
			t.Fatalf("a message has %d bytes, %d calls and %d keys", length, len(message.Calls), keys)
		}
		if frames = frames[prefixBytes+length:]; length == 0 {
			empty++
		}
	}
	if len(want) > 0 || empty != 1 {
		t.Fatalf("%d calls are missing, and %d messages are empty", len(want), empty)
	}
}
