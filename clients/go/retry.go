package larder

import (
	"context"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
)

const (
	// firstAttempt limits the first attempt, so that a silent node leaves time for another node.
	// The limit doubles after each timeout, because a large value may need longer.
	firstAttempt = 2 * time.Second
	// leastAttempt is the time that a node needs to reply. A shorter attempt would only turn a
	// known outcome into an unknown one.
	leastAttempt = 100 * time.Millisecond
	firstBackoff = 20 * time.Millisecond
	maxBackoff   = time.Second
)

// unary is a method of a generated stub.
type unary[Request, Response any] func(
	context.Context, Request, ...grpc.CallOption,
) (Response, error)

// call is a request with all its attempts. gRPC's own retries cannot replace it: they have no
// timeout for one attempt, and report only the last attempt's error.
type call struct {
	channel  *channel
	deadline time.Time
	// isWrite marks a request whose error must say whether it was applied.
	isWrite bool
	// wait is how long the node may hold an attempt on purpose.
	wait time.Duration
}

func invoke[Request, Response any](
	ctx context.Context, c call, method unary[Request, Response], request Request,
) (response Response, err error) {
	err = c.retry(ctx, func(ctx context.Context, node *peer.Peer) error {
		response, err = method(ctx, request, grpc.Peer(node))
		return err
	})
	return response, err
}

// retry makes attempts until one succeeds, an error is final, or the deadline passes. An attempt
// fills in the peer once it has a connection.
func (c call) retry(ctx context.Context, attempt func(context.Context, *peer.Peer) error) error {
	var last *Error
	mayBeApplied := false
	limit, backoff := firstAttempt, firstBackoff
	for {
		begun := time.Now()
		left := c.deadline.Sub(begun)
		allowed := min(c.wait+min(limit, max(left/2, 2*leastAttempt)), left)
		attemptCtx, cancel := context.WithDeadline(ctx, begun.Add(allowed))
		var node peer.Peer
		err := attempt(attemptCtx, &node)
		cancel()
		if err == nil {
			return nil
		}

		failure := classify(err, c.isWrite && node.Addr != nil)
		if failure.Code == codes.Unimplemented && !failure.fromNode {
			failure.Message = wrongPort(node.Addr, failure.Message)
		}
		mayBeApplied = mayBeApplied || failure.Applied == Unknown
		// A node's reply explains more than a later attempt without one.
		if last == nil || !last.fromNode || failure.fromNode || !failure.isTransient() {
			last = failure
		}
		if !failure.isTransient() || c.channel.isClosed() {
			break
		}
		if elapsed := time.Since(begun); elapsed >= allowed*3/4 && ctx.Err() == nil {
			if !failure.fromNode {
				c.channel.dropUnresponsive(node.Addr, elapsed)
			}
			if c.wait == 0 && node.Addr != nil {
				limit = min(2*limit, left)
			}
		}
		pause := max(backoff/2+rand.N(backoff/2), min(failure.retryAfter, maxBackoff))
		backoff = min(2*backoff, maxBackoff)
		if time.Until(c.deadline) < pause+leastAttempt || !sleep(ctx, pause) {
			if last.cause = ctx.Err(); last.cause == nil {
				last.cause = context.DeadlineExceeded
			}
			break
		}
	}
	if mayBeApplied && !last.isOutcome() {
		return outcomeUnknown(last)
	}
	return last
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return true
	case <-ctx.Done():
		return false
	}
}
