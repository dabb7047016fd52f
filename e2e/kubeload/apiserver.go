package main

import (
	"bytes"
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
)

const (
	apiServerCount = 3
	// The defaults of the API server.
	eventTTL       = time.Hour
	eventsPerLease = 1000
)

// An apiServer has a connection for each resource. All of them go to one member, as kubeadm arranges it.
type apiServer struct {
	connections   map[*resource]*grpc.ClientConn
	expectsFaults bool
	// The lease of the next event, and how many more events it takes.
	lease      *lease
	freeEvents int
}

// A lease exists once `granted` is closed.
type lease struct {
	granted chan struct{}
	id      int64
}

func newAPIServer(s settings, number int) *apiServer {
	// The API servers of a real cluster have started at different times, so their leases do not fill up together.
	a := &apiServer{connections: map[*resource]*grpc.ClientConn{}, freeEvents: eventsPerLease * (number + 1) / apiServerCount}
	a.expectsFaults = s.expectsFaults
	for _, r := range resources {
		a.connections[r] = connect(s, number)
	}
	return a
}

// leaseOfNextEvent also returns whether the lease is new. The caller must then grant it.
func (a *apiServer) leaseOfNextEvent() (l *lease, isNew bool) {
	isNew = a.lease == nil || a.freeEvents == 0
	if isNew {
		a.lease = &lease{granted: make(chan struct{})}
	}
	if a.freeEvents == 0 {
		a.freeEvents = eventsPerLease
	}
	a.freeEvents--
	return a.lease, isNew
}

func (a *apiServer) grant(ctx context.Context, l *lease, ttl time.Duration) error {
	defer close(l.granted)
	response, err := pb.NewLeaseClient(a.connections[events]).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: int64(ttl.Seconds())})
	l.id = response.GetID()
	return err
}

// operation returns the put or the deletion of a request.
func (r request) operation(leaseID int64) *pb.RequestOp {
	if r.verb == remove {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: r.object.key}}}
	}
	put := &pb.PutRequest{Key: r.object.key, Value: r.object.newValue(), Lease: leaseID}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
}

// recordWrite notes that the store has applied the request at this revision.
func (r request) recordWrite(revision int64) {
	r.object.revision = revision
	if r.verb == remove {
		r.object.revision = 0
	}
}

// write changes an object if it still has the revision of its last write. So a lost write does not go unnoticed.
func (a *apiServer) write(ctx context.Context, r request, leaseID int64) (revision int64, err error) {
	o := r.object
	txn := &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: o.key, Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: o.revision}}},
		Success: []*pb.RequestOp{r.operation(leaseID)},
	}
	if o.revision != 0 || a.expectsFaults {
		txn.Failure = []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: o.key}}}}
	}

	response, err := pb.NewKVClient(a.connections[o.resource]).Txn(ctx, txn)
	if err != nil {
		return 0, err
	}
	revision = response.Header.Revision
	if !response.Succeeded {
		// A call that was repeated may find its own first try.
		var found []*mvccpb.KeyValue
		for _, failure := range response.Responses {
			found = failure.GetResponseRange().Kvs
		}
		switch {
		case a.expectsFaults && r.verb == remove && len(found) == 0:
		case a.expectsFaults && len(found) == 1 && bytes.Equal(found[0].Value, txn.Success[0].GetRequestPut().GetValue()):
			revision = found[0].ModRevision
		default:
			return 0, fmt.Errorf("%s does not have the revision %d of its last write", o.key, o.revision)
		}
	}
	r.recordWrite(revision)
	return revision, nil
}

func (a *apiServer) read(ctx context.Context, o *object) error {
	response, err := pb.NewKVClient(a.connections[o.resource]).Range(ctx, &pb.RangeRequest{Key: o.key})
	if err == nil && (len(response.Kvs) != 1 || len(response.Kvs[0].Value) != o.bytes) {
		return fmt.Errorf("%s is missing, or has another value", o.key)
	}
	return err
}

func prefixEnd(prefix string) []byte {
	end := []byte(prefix)
	end[len(end)-1]++
	return end
}
