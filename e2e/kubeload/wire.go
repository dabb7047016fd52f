package main

import (
	"iter"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// withoutDecoding makes a call pass the bytes of each response to a `func([]byte)`. Decoding all events and lists would
// fill the generator's core before the store's.
var withoutDecoding = grpc.ForceCodecV2(rawCodec{})

type rawCodec struct{}

func (rawCodec) Name() string { return "proto" }

func (rawCodec) Marshal(request any) (mem.BufferSlice, error) {
	encoded, err := proto.Marshal(request.(proto.Message))
	return mem.BufferSlice{mem.SliceBuffer(encoded)}, err
}

func (rawCodec) Unmarshal(data mem.BufferSlice, receive any) error {
	buffer := data.MaterializeToBuffer(mem.DefaultBufferPool())
	defer buffer.Free()
	receive.(func([]byte))(buffer.ReadOnlyData())
	return nil
}

// A field of a message has a number or bytes. etcd's responses have no other kinds.
type field struct {
	number uint64
	bytes  []byte
}

// fields yields each field of a message with its tag.
func fields(message []byte) iter.Seq2[protowire.Number, field] {
	return func(yield func(protowire.Number, field) bool) {
		for len(message) > 0 {
			tag, kind, length := protowire.ConsumeField(message)
			check(protowire.ParseError(length))
			_, _, tagLength := protowire.ConsumeTag(message)
			var f field
			if kind == protowire.BytesType {
				f.bytes, _ = protowire.ConsumeBytes(message[tagLength:])
			} else {
				f.number, _ = protowire.ConsumeVarint(message[tagLength:])
			}
			if !yield(tag, f) {
				return
			}
			message = message[length:]
		}
	}
}

// find returns the first field with this tag, or an empty one.
func find(message []byte, wanted protowire.Number) field {
	for tag, f := range fields(message) {
		if tag == wanted {
			return f
		}
	}
	return field{}
}

// The tags of the fields that are read.
const (
	rangeHeaderTag, rangeKeyValuesTag, rangeMoreTag, rangeCountTag = 1, 2, 3, 4
	headerRevisionTag                                              = 3
	watchHeaderTag, watchCanceledTag, watchEventsTag               = 1, 4, 11
	eventTypeTag, eventKeyValueTag, eventPreviousTag               = 1, 2, 3
	keyTag, modRevisionTag, versionTag                             = 1, 3, 4
)
