package larder

import (
	"google.golang.org/grpc/codes"

	pb "larder.example/larder/larderpb"
)

// Op is an operation of a batch or a transaction.
type Op struct {
	key    string
	isRead bool
	err    error // of an invalid option
	encode func(keyspace string) *pb.BatchOperation
}

// Result is the outcome of an [Op].
type Result struct {
	// Item is complete after a get. A set and an increment give Version, and a delete gives Found.
	Item
	// Sum is the counter after an increment.
	Sum int64
	// Err is the error of this operation.
	Err error
}

// Get is the operation of [Client.Get].
func Get(key string) Op {
	return Op{key, true, nil, func(keyspace string) *pb.BatchOperation {
		request := &pb.GetRequest{Keyspace: keyspace, Key: []byte(key)}
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Get{Get: request}}
	}}
}

// Set is the operation of [Client.Set].
func Set(key string, value []byte, options ...SetOption) Op {
	return Op{key, false, checkOptions(options), func(keyspace string) *pb.BatchOperation {
		request := setRequest(keyspace, key, value, options)
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Set{Set: request}}
	}}
}

// Delete is the operation of [Client.Delete].
func Delete(key string, options ...DeleteOption) Op {
	return Op{key, false, nil, func(keyspace string) *pb.BatchOperation {
		request := deleteRequest(keyspace, key, options)
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Delete{Delete: request}}
	}}
}

// Increment is the operation of [Client.Increment].
func Increment(key string, delta int64, options ...IncrementOption) Op {
	return Op{key, false, checkOptions(options), func(keyspace string) *pb.BatchOperation {
		request := incrementRequest(keyspace, key, delta, options)
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Increment{Increment: request}}
	}}
}

func checkOps(ops []Op) error {
	for index, op := range ops {
		if op.encode == nil {
			return invalid("operation %d is empty; use Get, Set, Delete or Increment", index)
		}
		if op.err != nil {
			return op.err
		}
	}
	return nil
}

func encodeOps(keyspace string, ops []Op) []*pb.BatchOperation {
	encoded := make([]*pb.BatchOperation, len(ops))
	for index, op := range ops {
		encoded[index] = op.encode(keyspace)
	}
	return encoded
}

func decodeResults(ops []Op, replies []*pb.BatchResult) []Result {
	results := make([]Result, len(ops))
	for index, op := range ops {
		var reply *pb.BatchResult
		if index < len(replies) {
			reply = replies[index]
		}
		results[index] = op.decode(reply)
	}
	return results
}

func (op Op) decode(reply *pb.BatchResult) Result {
	result := Result{Item: Item{Key: op.key}}
	switch reply := reply.GetResult().(type) {
	case *pb.BatchResult_Get:
		result.Item, result.Err = itemOfGet(op.key, reply.Get)
	case *pb.BatchResult_Set:
		result.Version = reply.Set.Version
	case *pb.BatchResult_Delete:
		result.Found = reply.Delete.Deleted
	case *pb.BatchResult_Increment:
		result.Sum, result.Version = reply.Increment.Value, reply.Increment.Version
	case *pb.BatchResult_Error:
		failure := &Error{
			Code: codes.Code(reply.Error.Code), Reason: Reason(reply.Error.Reason), Applied: No,
			Message: reply.Error.Message,
		}
		if !op.isRead && (failure.Reason == ErrOutcomeUnknown || failure.Reason == "STORAGE") {
			failure.Applied = Unknown
		}
		result.Err = failure
	default:
		result.Err = outcomeUnknown(&Error{Message: "the response has no result for it"})
	}
	return result
}
