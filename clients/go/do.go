package larder

import (
	"context"

	pb "larder.example/larder/larderpb"
)

// Do executes one operation, such as ListKey("jobs").Append(job). A write is applied exactly once.
// The error is also in [Result.Err].
func (c *Client) Do(ctx context.Context, op Op) (Result, error) {
	var reply *pb.BatchResult
	err := checkOps([]Op{op})
	if err == nil {
		reply, err = c.send(ctx, op.encode(c.keyspace))
	}
	if err != nil {
		return Result{Item: Item{Key: op.key}, Err: err}, err
	}
	result := op.decode(reply)
	return result, result.Err
}

// send calls the operation's own method. Unlike a batch, it is retried after any transient error.
func (c *Client) send(ctx context.Context, op *pb.BatchOperation) (*pb.BatchResult, error) {
	cache := c.calls.cache
	switch op := op.Operation.(type) {
	case *pb.BatchOperation_Get:
		op.Get.Read = c.reads.encode()
		reply, err := read(ctx, c, pb.CacheClient.Get, op.Get)
		return &pb.BatchResult{Result: &pb.BatchResult_Get{Get: reply}}, err
	case *pb.BatchOperation_Set:
		reply, err := write(ctx, c, cache.Set, op.Set, &op.Set.Session)
		return &pb.BatchResult{Result: &pb.BatchResult_Set{Set: reply}}, err
	case *pb.BatchOperation_Delete:
		reply, err := write(ctx, c, cache.Delete, op.Delete, &op.Delete.Session)
		return &pb.BatchResult{Result: &pb.BatchResult_Delete{Delete: reply}}, err
	case *pb.BatchOperation_Increment:
		reply, err := write(ctx, c, cache.Increment, op.Increment, &op.Increment.Session)
		return &pb.BatchResult{Result: &pb.BatchResult_Increment{Increment: reply}}, err
	case *pb.BatchOperation_Touch:
		reply, err := write(ctx, c, cache.Touch, op.Touch, &op.Touch.Session)
		return &pb.BatchResult{Result: &pb.BatchResult_Touch{Touch: reply}}, err
	case *pb.BatchOperation_Look:
		op.Look.Read = c.reads.encode()
		return elementsResult(read(ctx, c, pb.CacheClient.Look, op.Look))
	case *pb.BatchOperation_Edit:
		return elementsResult(write(ctx, c, cache.Edit, op.Edit, &op.Edit.Session))
	case *pb.BatchOperation_Take:
		return elementsResult(write(ctx, c, cache.Take, op.Take, &op.Take.Session))
	case *pb.BatchOperation_Move:
		return elementsResult(write(ctx, c, cache.Move, op.Move, &op.Move.Session))
	}
	panic("each constructor of an Op has a case")
}

func elementsResult(reply *pb.ElementsResponse, err error) (*pb.BatchResult, error) {
	return &pb.BatchResult{Result: &pb.BatchResult_Elements{Elements: reply}}, err
}
