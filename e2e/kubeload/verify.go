package main

import (
	"context"
	"crypto/sha256"
	"fmt"
	"log"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// All keys of the cluster begin with this.
const registryPrefix = "/registry/"

// verifyObjects fails unless each object has the revision of its last acknowledged write.
func (l *load) verifyObjects() {
	stored := map[string]int64{}
	check(list(l.servers[0].connections[pods], registryPrefix, namespaceListPageSize, func(kv []byte) {
		stored[string(find(kv, keyTag).bytes)] = int64(find(kv, modRevisionTag).number)
	}))
	for _, o := range l.cluster.objects() {
		if found := stored[string(o.key)]; found != o.revision {
			log.Fatalf("%s has the revision %d, and was written at %d", o.key, found, o.revision)
		}
	}
}

// digest covers each key with its value, revisions and lease. It first renews all leases, so that the keys stay as they are.
func digest(connection *grpc.ClientConn) string {
	ctx, cancel := context.WithTimeout(context.Background(), storeTimeout)
	defer cancel()
	client := pb.NewLeaseClient(connection)
	all, err := client.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	check(err)
	stream, err := client.LeaseKeepAlive(ctx)
	check(err)
	for _, l := range all.Leases {
		check(stream.Send(&pb.LeaseKeepAliveRequest{ID: l.ID}))
		// For a lease that has expired, the response comes after the deletion of its keys.
		_, err := stream.Recv()
		check(err)
	}

	hash, count := sha256.New(), 0
	check(list(connection, registryPrefix, namespaceListPageSize, func(kv []byte) {
		hash.Write(kv)
		count++
	}))
	return fmt.Sprintf("%d keys, SHA-256 %x", count, hash.Sum(nil))
}
