package larder

import (
	"google.golang.org/grpc/codes"

	pb "larder.example/larder/larderpb"
)

// Op is an operation of [Client.Do], a batch or a transaction.
type Op struct {
	key    string
	isRead bool
	err    error // of an invalid option
	encode func(keyspace string) *pb.BatchOperation

	returnsValue   bool // of a write
	elements       int  // in the request
	isHash, isRank bool // select the decoding of a read
}

// Result is the outcome of an [Op].
type Result struct {
	// Item is complete after a get. A set and an increment give Version, and a delete gives Found.
	// An operation on a collection gives Elements, and Found if it has returned or counted any.
	Item
	// Sum is the counter after an increment.
	Sum int64
	// Err is the error of this operation.
	Err error
	// Number is the count, the length or the rank that an operation on a collection returns.
	Number int64
}

// Get is the operation of [Client.Get].
func Get(key string) Op {
	return Op{key: key, isRead: true, encode: func(keyspace string) *pb.BatchOperation {
		request := &pb.GetRequest{Keyspace: keyspace, Key: []byte(key)}
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Get{Get: request}}
	}}
}

// Set is the operation of [Client.Set].
func Set(key string, value []byte, options ...SetOption) Op {
	err := checkOptions(options)
	return Op{key: key, err: err, encode: func(keyspace string) *pb.BatchOperation {
		request := setRequest(keyspace, key, value, options)
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Set{Set: request}}
	}}
}

// Delete is the operation of [Client.Delete].
func Delete(key string, options ...DeleteOption) Op {
	return Op{key: key, encode: func(keyspace string) *pb.BatchOperation {
		request := deleteRequest(keyspace, key, options)
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Delete{Delete: request}}
	}}
}

// Increment is the operation of [Client.Increment].
func Increment(key string, delta int64, options ...IncrementOption) Op {
	err := checkOptions(options)
	return Op{key: key, err: err, encode: func(keyspace string) *pb.BatchOperation {
		request := incrementRequest(keyspace, key, delta, options)
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Increment{Increment: request}}
	}}
}

// Move renames a key of any type, with its TTL, and overwrites the target. Found reports whether
// the source existed.
func Move(source, target string) Op { return move(source, target, false) }

// Copy is like [Move], but keeps the source.
func Copy(source, target string) Op { return move(source, target, true) }

func move(source, target string, keepsSource bool) Op {
	return Op{key: source, encode: func(keyspace string) *pb.BatchOperation {
		request := &pb.MoveRequest{
			Keyspace: keyspace, From: []byte(source), To: []byte(target), Copy: keepsSource,
		}
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Move{Move: request}}
	}}
}

func checkOps(ops []Op) error {
	for index, op := range ops {
		if op.encode == nil {
			return invalid("operation %d is empty; use a function such as Get or Set", index)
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
		expected := TypeString
		if op.isHash {
			expected = TypeHash
		}
		result.Item, result.Err = typedItem(op.key, reply.Get, expected)
	case *pb.BatchResult_Set:
		result.Version = reply.Set.Version
	case *pb.BatchResult_Delete:
		result.Found = reply.Delete.Deleted
	case *pb.BatchResult_Increment:
		result.Sum, result.Version = reply.Increment.Value, reply.Increment.Version
	case *pb.BatchResult_Touch:
		result.Found, result.TTL = reply.Touch.Found, duration(reply.Touch.GetTtlMs())
		if op.returnsValue && result.Found {
			result.Type = TypeString
			result.Value, result.Version = reply.Touch.Value, reply.Touch.Version
		}
	case *pb.BatchResult_Elements:
		result.Number = reply.Elements.GetNumber()
		result.Found = len(reply.Elements.Elements) > 0 || result.Number > 0
		if !op.isRank {
			result.Elements = decodeElements(reply.Elements.Elements)
		}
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
