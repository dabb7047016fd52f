package main

import (
	"context"
	"errors"
	"io"
	"math"
	"net"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
)

// rawCodec passes messages as bytes.
type rawCodec struct{}

func (rawCodec) Marshal(value any) ([]byte, error) { return *value.(*[]byte), nil }
func (rawCodec) Name() string                      { return "proto" }
func (rawCodec) Unmarshal(data []byte, value any) error {
	*value.(*[]byte) = slices.Clone(data)
	return nil
}

// anyStream describes a call of any kind. On the wire, a unary call is a stream of one message.
var anyStream = &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}

// dial opens a connection that takes responses of any size, as etcd's client does.
func dial(address string, security credentials.TransportCredentials) (*grpc.ClientConn, error) {
	return grpc.NewClient(address,
		grpc.WithTransportCredentials(security),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
}

// A proxy forwards all calls to the store, and records their requests.
type proxy struct {
	store *grpc.ClientConn

	mutex    sync.Mutex
	recorded recording
	// The cluster's time, which is negative until the lap begins.
	clock    time.Duration
	revision int64
	// The number of each connection, by its remote address.
	connections map[string]int
	streamCount int
	// The streams that have not ended.
	openStreams map[int]bool
}

func startProxy(storeAddress string) (p *proxy, url string, err error) {
	store, err := dial(storeAddress, insecure.NewCredentials())
	if err != nil {
		return nil, "", err
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, "", err
	}
	p = &proxy{store: store, clock: -1, connections: map[string]int{}, openStreams: map[int]bool{}}
	server := grpc.NewServer(
		grpc.ForceServerCodec(rawCodec{}),
		grpc.UnknownServiceHandler(p.forward),
		// As in etcd. With gRPC's default, the API server would be disconnected for its pings.
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 5 * time.Second}))
	go server.Serve(listener)
	return p, "http://" + listener.Addr().String(), nil
}

// recordObjects reads all objects from the store.
func (p *proxy) recordObjects() error {
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	response, err := pb.NewKVClient(p.store).Range(context.Background(), all)
	for _, kv := range response.GetKvs() {
		if kv.Lease == 0 {
			p.recorded.Objects = append(p.recorded.Objects, object{kv.Key, kv.Value})
		}
	}
	return err
}

// setClock sets the time that the following messages are recorded with. The first call begins the lap.
func (p *proxy) setClock(now time.Duration) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.clock = now
}

// finish returns the recording so far, without the watch streams that have ended.
func (p *proxy) finish(lapLength time.Duration) *recording {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	keep := func(messages []*message) (kept []*message) {
		for _, m := range messages {
			isUnanswered := m.Method != pb.Watch_Watch_FullMethodName && p.openStreams[m.Stream]
			isEndedWatch := m.Method == pb.Watch_Watch_FullMethodName && !p.openStreams[m.Stream]
			if !isUnanswered && !isEndedWatch {
				kept = append(kept, m)
			}
		}
		return kept
	}
	lap := keep(p.recorded.Lap)
	spreadTimes(lap, lapLength)
	return &recording{p.recorded.Objects, keep(p.recorded.Setup), lap, lapLength}
}

// spreadTimes spreads messages of the same time evenly up to the next time. The cluster's clock stops while a busy API
// server works off several requests, and a replay would send those as a burst that a real cluster does not have.
func spreadTimes(lap []*message, lapLength time.Duration) {
	for len(lap) > 0 {
		start, end, count := lap[0].At, lapLength, len(lap)
		if next := slices.IndexFunc(lap, func(m *message) bool { return m.At > start }); next >= 0 {
			end, count = lap[next].At, next
		}
		for index, m := range lap[:count] {
			m.At += (end - start) * time.Duration(index) / time.Duration(count)
		}
		lap = lap[count:]
	}
}

func (p *proxy) forward(_ any, client grpc.ServerStream) error {
	template := p.beginStream(client)
	defer p.endStream(template.Stream)
	headers, _ := metadata.FromIncomingContext(client.Context())
	ctx := metadata.NewOutgoingContext(client.Context(), headers)
	store, err := p.store.NewStream(ctx, anyStream, template.Method, grpc.ForceCodec(rawCodec{}))
	if err != nil {
		return err
	}

	// The first request is needed below, to record its response.
	first := template
	if err := client.RecvMsg(&first.Request); err != nil {
		return err
	}
	go func() {
		for next := &first; ; {
			p.record(next)
			// An error of either side also ends the loop below, which returns it.
			if store.SendMsg(&next.Request) != nil {
				return
			}
			next = new(template)
			if client.RecvMsg(&next.Request) != nil {
				_ = store.CloseSend()
				return
			}
		}
	}()

	for {
		var response []byte
		if err := store.RecvMsg(&response); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if err := errors.Join(p.recordResponse(&first, response), client.SendMsg(&response)); err != nil {
			return err
		}
	}
}

// beginStream numbers a stream, and returns what all its messages have in common.
func (p *proxy) beginStream(stream grpc.ServerStream) message {
	method, _ := grpc.MethodFromServerStream(stream)
	caller, _ := peer.FromContext(stream.Context())
	p.mutex.Lock()
	defer p.mutex.Unlock()
	connection, isKnown := p.connections[caller.Addr.String()]
	if !isKnown {
		connection = len(p.connections)
		p.connections[caller.Addr.String()] = connection
	}
	number := p.streamCount
	p.streamCount++
	p.openStreams[number] = true
	return message{Connection: connection, Stream: number, Method: method}
}

func (p *proxy) endStream(number int) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	delete(p.openStreams, number)
}

func (p *proxy) record(m *message) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	m.Revision = p.revision
	if p.clock >= 0 {
		m.At = p.clock
		p.recorded.Lap = append(p.recorded.Lap, m)
	} else if m.Method == pb.Watch_Watch_FullMethodName || m.Method == pb.Lease_LeaseGrant_FullMethodName {
		p.recorded.Setup = append(p.recorded.Setup, m)
	}
}

func (p *proxy) recordResponse(request *message, response []byte) error {
	// The API server writes only with transactions.
	if request.Method != pb.KV_Txn_FullMethodName {
		return nil
	}
	var txn pb.TxnResponse
	if err := proto.Unmarshal(response, &txn); err != nil {
		return err
	}
	p.mutex.Lock()
	defer p.mutex.Unlock()
	request.Succeeded = txn.Succeeded
	p.revision = max(p.revision, txn.Header.Revision)
	return nil
}
