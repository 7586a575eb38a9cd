package larder

import (
	"cmp"
	"context"
	"slices"

	pb "larder.example/larder/larderpb"
)

// Txn is a transaction. If all compares are true, it applies Then atomically, otherwise Else. In a
// spread keyspace, all its keys need the same hash tag.
type Txn struct {
	If   []Compare
	Then []Op
	Else []Op
}

// TxnResult is the outcome of a transaction.
type TxnResult struct {
	// Succeeded reports whether all compares were true.
	Succeeded bool
	// Results has an element for each operation of the branch that was applied.
	Results []Result
}

// Compare is a condition of a transaction. [Lock.Held] returns one too.
type Compare struct {
	encoded *pb.Compare
	// keyspace is that of a lock. Other compares fit every keyspace.
	keyspace string
}

// Relation is the required relation of the stored value or version to the given one.
type Relation pb.Relation

// The relations of [Value] and [Version].
const (
	Equal    = Relation(pb.Relation_RELATION_EQUAL)
	NotEqual = Relation(pb.Relation_RELATION_NOT_EQUAL)
	Less     = Relation(pb.Relation_RELATION_LESS)
	Greater  = Relation(pb.Relation_RELATION_GREATER)
)

// Exists is true if the key exists.
func Exists(key string) Compare {
	return Compare{encoded: &pb.Compare{Key: []byte(key), Test: &pb.Compare_Exists{Exists: true}}}
}

// Absent is true if the key is missing.
func Absent(key string) Compare {
	return Compare{encoded: &pb.Compare{Key: []byte(key), Test: &pb.Compare_Exists{Exists: false}}}
}

// Value compares the key's value byte by byte. It is false for a missing key.
func Value(key string, relation Relation, value []byte) Compare {
	test := &pb.Compare_Value{Value: value}
	encoded := &pb.Compare{Key: []byte(key), Test: test, Relation: pb.Relation(relation)}
	return Compare{encoded: encoded}
}

// Version compares the key's version. A missing key has version 0.
func Version(key string, relation Relation, version uint64) Compare {
	test := &pb.Compare_Version{Version: version}
	encoded := &pb.Compare{Key: []byte(key), Test: test, Relation: pb.Relation(relation)}
	return Compare{encoded: encoded}
}

// Txn executes a transaction. A false compare is no error. If an operation is refused, nothing is
// applied.
func (c *Client) Txn(ctx context.Context, txn Txn) (TxnResult, error) {
	if err := cmp.Or(checkOps(txn.Then), checkOps(txn.Else)); err != nil {
		return TxnResult{}, err
	}
	request := &pb.TxnRequest{
		Keyspace: c.keyspace, Then: encodeOps("", txn.Then), Otherwise: encodeOps("", txn.Else),
	}
	for _, compare := range txn.If {
		if compare.keyspace != "" && compare.keyspace != c.keyspaceName() {
			return TxnResult{}, invalid("the lock is in the keyspace %q, and the transaction in "+
				"%q; use one keyspace for both", compare.keyspace, c.keyspaceName())
		}
		request.Compares = append(request.Compares, compare.encoded)
	}
	reply, err := c.sendTxn(ctx, request, slices.Concat(txn.Then, txn.Else))
	if err != nil {
		return TxnResult{}, err
	}
	branch := txn.Else
	if reply.Succeeded {
		branch = txn.Then
	}
	return TxnResult{reply.Succeeded, decodeResults(branch, reply.Results)}, nil
}

// sendTxn uses no session for reads, because a role that may only read cannot open one.
func (c *Client) sendTxn(
	ctx context.Context, request *pb.TxnRequest, ops []Op,
) (*pb.TxnResponse, error) {
	if slices.ContainsFunc(ops, func(op Op) bool { return !op.isRead }) {
		return write(ctx, c, c.calls.cache.Txn, request, &request.Session)
	}
	reading := call{channel: c.calls, deadline: c.deadline(ctx)}
	return invoke(ctx, reading, c.calls.cache.Txn, request)
}
