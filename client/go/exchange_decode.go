package holdfast

import (
	"bytes"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "holdfast/v1"
)

// A tag is a field's number, shifted by three bits, and its wire type.
const (
	varint    = uint64(protowire.VarintType)
	delimited = uint64(protowire.BytesType)
)

// decodeResponse is proto.Unmarshal with few allocations and no reflection for the fields of a hit, where those are most
// of a batch's cost. It leaves every other field to proto.Unmarshal. The result does not refer to the input.
func decodeResponse(input []byte) (*pb.ExchangeResponse, error) {
	own := new(struct {
		message pb.ExchangeResponse
		replies [1]*pb.ExchangeReply
	})
	message, f := &own.message, fields{rest: input}
	message.Replies = own.replies[:0]
	for f.next() {
		switch f.tag {
		case 1<<3 | delimited:
			var reply *pb.ExchangeReply
			reply, f.err = decodeReply(f.content)
			message.Replies = append(message.Replies, reply)
		case 2<<3 | delimited:
			message.Replica, f.err = decodeReplica(f.content)
		case 3<<3 | delimited:
			message.Token = bytes.Clone(f.content)
		default:
			f.mergeInto(message)
		}
	}
	return message, f.err
}

func decodeReply(input []byte) (*pb.ExchangeReply, error) {
	own := new(struct {
		reply   pb.ExchangeReply
		variant pb.ExchangeReply_Answer
		answer  answerSpace
	})
	reply, f := &own.reply, fields{rest: input}
	for f.next() {
		switch f.tag {
		case 1<<3 | varint:
			reply.Id = f.number
		case 3<<3 | delimited:
			reply.Reply = &own.variant
			own.variant.Answer, f.err = own.answer.decode(f.content)
			own.answer.Value = bytes.Clone(own.answer.Value)
		case 10<<3 | delimited:
			variant := &pb.ExchangeReply_BatchGet{}
			reply.Reply = variant
			variant.BatchGet, f.err = decodeBatch(bytes.Clone(f.content))
		default:
			f.mergeInto(reply)
		}
	}
	return reply, f.err
}

// decodeBatch returns values that refer to the input.
func decodeBatch(input []byte) (*pb.BatchGetResponse, error) {
	count := 0
	for f := (fields{rest: input}); count < maxBatchKeys && f.next(); {
		if f.tag == 1<<3|delimited {
			count++
		}
	}
	batch, spaces := &pb.BatchGetResponse{Results: make([]*pb.BatchGetResult, 0, count)}, make([]resultSpace, count)
	f := fields{rest: input}
	for f.next() {
		switch index := len(batch.Results); {
		case f.tag == 1<<3|delimited && index < count:
			batch.Results, f.err = append(batch.Results, &spaces[index].result), spaces[index].decode(f.content)
		case f.tag == 2<<3|delimited:
			batch.Replica, f.err = decodeReplica(f.content)
		default:
			f.mergeInto(batch)
		}
	}
	return batch, f.err
}

// resultSpace has the memory of one result of a batch.
type resultSpace struct {
	result  pb.BatchGetResult
	variant pb.BatchGetResult_Answer
	answer  answerSpace
}

func (s *resultSpace) decode(input []byte) error {
	f := fields{rest: input}
	for f.next() {
		if f.tag == 1<<3|delimited {
			s.result.Result = &s.variant
			s.variant.Answer, f.err = s.answer.decode(f.content)
		} else {
			f.mergeInto(&s.result)
		}
	}
	return f.err
}

// answerSpace has the memory of an answer and of its optional fields.
type answerSpace struct {
	pb.Answer
	ttl    int64
	expiry uint64
}

// decode returns a value that refers to the input.
func (s *answerSpace) decode(input []byte) (*pb.Answer, error) {
	f := fields{rest: input}
	for f.next() {
		switch f.tag {
		case 1<<3 | delimited:
			s.Value = f.content
		case 2<<3 | varint:
			s.State = pb.State(f.number)
		case 3<<3 | varint:
			s.Version = f.number
		case 4<<3 | varint:
			s.AgeMs = f.number
		case 5<<3 | varint:
			s.ttl, s.TtlMs = int64(f.number), &s.ttl
		case 6<<3 | varint:
			s.expiry, s.ExpiresInMs = f.number, &s.expiry
		case 9<<3 | varint:
			s.Stored = f.number != 0
		case 10<<3 | delimited:
			s.Upstream = string(f.content)
		case 12<<3 | delimited:
			s.ContentType = string(f.content)
		default:
			f.mergeInto(&s.Answer)
		}
	}
	return &s.Answer, f.err
}

// replicaSpace has the memory of a replica and of its optional field.
type replicaSpace struct {
	pb.Replica
	lag uint64
}

func decodeReplica(input []byte) (*pb.Replica, error) {
	s, f := &replicaSpace{}, fields{rest: input}
	for f.next() {
		switch f.tag {
		case 1<<3 | varint:
			s.NodeId = f.number
		case 2<<3 | delimited:
			s.Region = string(f.content)
		case 3<<3 | varint:
			s.Role = pb.Role(f.number)
		case 4<<3 | varint:
			s.Revision = f.number
		case 5<<3 | varint:
			s.lag, s.ReplicaLagMs = f.number, &s.lag
		default:
			f.mergeInto(&s.Replica)
		}
	}
	return &s.Replica, f.err
}

// fields walks the fields of a message, until its end or an error.
type fields struct {
	rest []byte
	err  error

	// These describe the current field. Its wire type says whether it has a number or content.
	tag     uint64
	number  uint64
	content []byte
	encoded []byte
}

func (f *fields) next() bool {
	if len(f.rest) == 0 || f.err != nil {
		return false
	}
	var length int
	// The fields of a hit have tags of one byte.
	switch f.tag = uint64(f.rest[0]); f.tag & 0x87 {
	case varint:
		f.number, length = protowire.ConsumeVarint(f.rest[1:])
	case delimited:
		f.content, length = protowire.ConsumeBytes(f.rest[1:])
		// An append to a value must not overwrite the next one.
		f.content = f.content[:len(f.content):len(f.content)]
	default:
		if _, _, length = protowire.ConsumeField(f.rest); length > 0 {
			length--
		}
	}
	if length < 0 {
		f.err = protowire.ParseError(length)
		return false
	}
	f.encoded, f.rest = f.rest[:1+length], f.rest[1+length:]
	return true
}

func (f *fields) mergeInto(message proto.Message) {
	f.err = proto.UnmarshalOptions{Merge: true}.Unmarshal(f.encoded, message)
}
