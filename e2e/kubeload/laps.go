package main

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// lapKeys lets a lap be repeated without end. Each lap creates its objects under new names, and deletes those that the
// lap before it has created. So the number of pods stays the same, while their names never return.
type lapKeys struct {
	// The keys that the recorded lap creates.
	created map[string]bool
	// For each key that the recorded lap deletes, the created key that takes its place in the next lap.
	successors map[string]string
}

func findLapKeys(lap []*message) (lapKeys, error) {
	keys := lapKeys{map[string]bool{}, map[string]string{}}
	var kept, deleted []string
	for _, m := range lap {
		if m.Method != pb.KV_Txn_FullMethodName || !m.Succeeded {
			continue
		}
		txn, err := decodeTxn(m)
		if err != nil {
			return keys, err
		}
		key := string(txn.Compare[0].Key)
		put := txn.Success[0].GetRequestPut()
		isCreation := txn.Compare[0].Target == pb.Compare_MOD && txn.Compare[0].GetModRevision() == 0
		switch {
		case put == nil:
			deleted = append(deleted, key)
		case isCreation:
			keys.created[key] = true
			// A key with a lease is deleted by the store.
			if put.Lease == 0 {
				kept = append(kept, key)
			}
		}
	}

	if len(kept) != len(deleted) {
		return keys, fmt.Errorf("the lap cannot be repeated: it creates %d keys and deletes %d", len(kept), len(deleted))
	}
	for index, key := range deleted {
		keys.successors[key] = kept[index]
	}
	return keys, nil
}

// rename returns the key that stands for a recorded one in a lap, counted from 0.
func (keys lapKeys) rename(key []byte, lap int) []byte {
	if successor, isDeleted := keys.successors[string(key)]; isDeleted && lap > 0 {
		key, lap = []byte(successor), lap-1
	}
	if lap == 0 || !keys.created[string(key)] {
		return key
	}
	return fmt.Appendf(nil, "%s-%d", key, lap)
}

// decodeTxn accepts the transactions that the API server sends: they compare one key, and then write or read that key.
func decodeTxn(m *message) (*pb.TxnRequest, error) {
	var txn pb.TxnRequest
	if err := proto.Unmarshal(m.Request, &txn); err != nil {
		return nil, err
	}
	if len(txn.Compare) != 1 || len(txn.Success) != 1 || len(txn.Failure) > 1 {
		return nil, fmt.Errorf("cannot replay the transaction %v", &txn)
	}
	return &txn, nil
}
