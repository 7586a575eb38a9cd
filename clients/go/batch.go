package larder

import (
	"context"
	"errors"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "larder.example/larder/larderpb"
)

// The most operations that a node accepts in one request, and their most bytes.
const (
	maxBatch      = 1024
	maxBatchBytes = 4 << 20
	// maxBatchElements leaves the operations their share of the 70,000 messages in a request.
	maxBatchElements = 60_000
)

// Batch executes operations in order, and returns the result of each. It is not atomic, so check
// each [Result.Err]. Up to 1,024 adjacent reads, or adjacent writes, share a round trip if they
// have at most 4 MiB. In a spread keyspace, the order holds only among keys with one hash tag.
func (c *Client) Batch(ctx context.Context, ops ...Op) []Result {
	ctx, cancel := context.WithDeadline(ctx, c.deadline(ctx))
	defer cancel()
	if err := checkOps(ops); err != nil {
		return failAll(ops, err)
	}
	results := make([]Result, 0, len(ops))
	for len(ops) > 0 {
		count := requestLength(ops)
		part, err := c.sendBatch(ctx, ops[:count])
		if errors.Is(err, ErrCrossSlot) {
			part = c.sendByHashTag(ctx, ops[:count])
		}
		if ops[0].isRead && err == nil {
			c.readAgain(ctx, ops, part)
		}
		results, ops = append(results, part...), ops[count:]
	}
	return results
}

// requestLength returns how many of the first operations share a request. A request in a session
// cannot have reads, and only one of its writes may return a value.
func requestLength(ops []Op) int {
	bytes, elements, values := 0, 0, 0
	for count, op := range ops {
		bytes, elements = bytes+proto.Size(op.encode("")), elements+op.elements
		if op.returnsValue {
			values++
		}
		isFull := count == maxBatch || bytes > maxBatchBytes || elements > maxBatchElements
		if count > 0 && (isFull || values > 1 || op.isRead != ops[0].isRead) {
			return count
		}
	}
	return len(ops)
}

// readAgain gets the values that did not fit into the response, or whose node has failed midway.
func (c *Client) readAgain(ctx context.Context, ops []Op, results []Result) {
	for index, result := range results {
		if isTransient(result.Err) {
			results[index], _ = c.Do(ctx, ops[index])
		}
	}
}

func failAll(ops []Op, err error) (results []Result) {
	for _, op := range ops {
		results = append(results, Result{Item: Item{Key: op.key}, Err: err})
	}
	return results
}

// sendBatch sends only reads, or only writes. If the request fails, each result has its error.
func (c *Client) sendBatch(ctx context.Context, ops []Op) (results []Result, err error) {
	request := &pb.BatchRequest{Operations: encodeOps(c.keyspace, ops)}
	var reply *pb.BatchResponse
	if ops[0].isRead {
		request.Read = c.reads.encode()
		reply, err = read(ctx, c, pb.CacheClient.Batch, request)
	} else {
		reply, err = write(ctx, c, c.calls.cache.Batch, request, &request.Session)
	}
	if err == nil {
		return decodeResults(ops, reply.Results), nil
	}
	return failAll(ops, err), err
}

// sendByHashTag sends concurrent requests, because a request in a session needs one hash slot.
func (c *Client) sendByHashTag(ctx context.Context, ops []Op) []Result {
	groups := map[string][]int{}
	for index, op := range ops {
		tag := hashTag(op.key)
		groups[tag] = append(groups[tag], index)
	}
	results := make([]Result, len(ops))
	var requests sync.WaitGroup
	for _, indexes := range groups {
		requests.Go(func() {
			group := make([]Op, len(indexes))
			for position, index := range indexes {
				group[position] = ops[index]
			}
			part, _ := c.sendBatch(ctx, group)
			for position, index := range indexes {
				results[index] = part[position]
			}
		})
	}
	requests.Wait()
	return results
}

// hashTag returns the part of a key that decides its hash slot, as in Redis Cluster.
func hashTag(key string) string {
	_, rest, _ := strings.Cut(key, "{")
	if tag, _, closed := strings.Cut(rest, "}"); closed && tag != "" {
		return tag
	}
	return key
}
