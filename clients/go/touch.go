package larder

import (
	"context"
	"time"

	pb "larder.example/larder/larderpb"
)

// TTLChange is [TTL], [ExtendTTL] or [RemoveTTL].
type TTLChange interface{ applyToTouch(*pb.TouchRequest) }

// ExtendTTL lets the key expire this much later. It has no effect on a key without a TTL.
type ExtendTTL time.Duration

type touchFlag int

// RemoveTTL keeps the key from expiring.
const RemoveTTL touchFlag = 0

func (ttl TTL) applyToTouch(request *pb.TouchRequest) {
	request.Change = &pb.TouchRequest_SetTtlMs{SetTtlMs: *ttl.millis()}
}

func (extension ExtendTTL) applyToTouch(request *pb.TouchRequest) {
	request.Change = &pb.TouchRequest_ExtendMs{ExtendMs: millis(time.Duration(extension))}
}

func (touchFlag) applyToTouch(request *pb.TouchRequest) {
	request.Change = &pb.TouchRequest_Remove{Remove: true}
}

// Touch changes the TTL of a key of any type, and keeps its value and its version. The item has
// Found and the new TTL. A missing key is no error.
func (c *Client) Touch(ctx context.Context, key string, change TTLChange) (Item, error) {
	result, err := c.Do(ctx, Touch(key, change))
	return result.Item, err
}

// GetAndTouch is like [Client.Touch], but also returns the value and the version of a string.
func (c *Client) GetAndTouch(ctx context.Context, key string, change TTLChange) (Item, error) {
	result, err := c.Do(ctx, GetAndTouch(key, change))
	return result.Item, err
}

// Touch is the operation of [Client.Touch].
func Touch(key string, change TTLChange) Op { return touch(key, change, false) }

// GetAndTouch is the operation of [Client.GetAndTouch].
func GetAndTouch(key string, change TTLChange) Op { return touch(key, change, true) }

func touch(key string, change TTLChange, returnsValue bool) Op {
	op := Op{key: key, returnsValue: returnsValue, err: checkOptions([]TTLChange{change})}
	op.encode = func(keyspace string) *pb.BatchOperation {
		request := &pb.TouchRequest{Keyspace: keyspace, Key: []byte(key), ReturnValue: returnsValue}
		change.applyToTouch(request)
		return &pb.BatchOperation{Operation: &pb.BatchOperation_Touch{Touch: request}}
	}
	return op
}
