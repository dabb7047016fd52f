package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	mathrand "math/rand/v2"
	"os"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

const (
	largeObjectCount    = 5000
	largeObjectInterval = 2 * time.Millisecond
	largeObjectWatchers = 3
	minLargeObjectBytes = 2000
	maxLargeObjectBytes = 20_000
	floodValueBytes     = 1000
)

// newValue returns bytes that compress to half.
func newValue(length int) []byte {
	value := make([]byte, length)
	rand.Read(value[:length/2])
	return value
}

// runLargeObjects writes a recording in which objects of a pod's size are updated, in random order.
func runLargeObjects(arguments []string) error {
	flags := flag.NewFlagSet("large-objects", flag.ExitOnError)
	output := flags.String("output", "", "the file of the recording")
	if err := flags.Parse(arguments); err != nil {
		return err
	}
	encode := func(request proto.Message) []byte {
		encoded, err := proto.Marshal(request)
		check(err)
		return encoded
	}

	recorded := recording{LapLength: largeObjectCount * largeObjectInterval}
	create := &pb.WatchCreateRequest{Key: []byte("/pods/"), RangeEnd: []byte("/pods0"), PrevKv: true}
	watch := encode(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
	for number := range largeObjectWatchers {
		recorded.Setup = append(recorded.Setup,
			&message{Connection: number, Stream: number, Method: pb.Watch_Watch_FullMethodName, Request: watch})
	}

	random := mathrand.New(mathrand.NewPCG(1, 1))
	for number := range largeObjectCount {
		length := minLargeObjectBytes + random.IntN(maxLargeObjectBytes-minLargeObjectBytes)
		recorded.Objects = append(recorded.Objects, object{fmt.Appendf(nil, "/pods/%d", number), newValue(length)})
	}
	for at := time.Duration(0); at < recorded.LapLength; at += largeObjectInterval {
		old := recorded.Objects[random.IntN(largeObjectCount)]
		exists := &pb.Compare{Key: old.Key, Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: 1}}
		update := &pb.TxnRequest{Compare: []*pb.Compare{exists}, Success: []*pb.RequestOp{putOperation(old.Key, newValue(len(old.Value)))}}
		recorded.Lap = append(recorded.Lap, &message{At: at, Method: pb.KV_Txn_FullMethodName, Request: encode(update), Succeeded: true})
	}
	return recorded.save(*output)
}

// runFlood has as many puts in flight as an API server allows. For each line of standard input, it prints how many have
// succeeded.
func runFlood(arguments []string) error {
	flags := flag.NewFlagSet("flood", flag.ExitOnError)
	store := addTargetFlags(flags)
	name := flags.String("name", "", "the tenant")
	if err := flags.Parse(arguments); err != nil {
		return err
	}

	var count atomic.Int64
	members := store.members(*name)
	for number := range maxRequests {
		kv := pb.NewKVClient(members[number%len(members)].connection(0))
		put := &pb.PutRequest{Key: fmt.Appendf(nil, "/%s/flood/%d", *name, number), Value: newValue(floodValueBytes)}
		go func() {
			for {
				if _, err := kv.Put(context.Background(), put); status.Code(err) != codes.ResourceExhausted {
					check(err)
					count.Add(1)
				}
			}
		}()
	}
	input := bufio.NewScanner(os.Stdin)
	for input.Scan() {
		fmt.Println(count.Load())
	}
	return input.Err()
}
