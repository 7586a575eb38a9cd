package larder

import (
	"context"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
)

const (
	// firstAttempt limits the first attempt, so that a silent node leaves time for another node.
	// The limit doubles after each timeout, because a busy cluster may need longer.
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
	// bytes is the size of the request.
	bytes int
	// lingers lets an attempt accept a late reply until the deadline of the call.
	lingers bool
}

func invoke[Request, Response any](
	ctx context.Context, c call, method unary[Request, Response], request Request,
) (response Response, err error) {
	c.bytes = sizeOf(request)
	err = c.retry(ctx, func(attempt *attempt) error {
		response, err = method(attempt, request)
		return err
	})
	return response, err
}

func sizeOf(request any) int { return proto.Size(request.(proto.Message)) }

// retry makes attempts until one succeeds, an error is final, or the deadline passes.
func (c call) retry(ctx context.Context, send func(*attempt) error) error {
	var last *Error
	mayBeApplied, wasSent := false, false
	limit, backoff := firstAttempt, firstBackoff
	for {
		begun := time.Now()
		left := c.deadline.Sub(begun)
		allowed := min(c.wait+min(limit, max(left/2, 2*leastAttempt)), left)
		failure := c.try(ctx, allowed, send)
		if failure == nil {
			return nil
		}

		wasSent = wasSent || failure.wasSent
		mayBeApplied = mayBeApplied || failure.Applied == Unknown
		// A node's reply explains more than a later attempt without one.
		if last == nil || !last.fromNode || failure.fromNode || !failure.isTransient() {
			last = failure
		}
		hadOldToken := failure.Code == codes.Unauthenticated &&
			c.channel.credentials.hasRotatedSince(begun)
		if !(failure.isTransient() || hadOldToken) || c.channel.isClosed() {
			break
		}
		if c.wait == 0 && failure.wasSent && time.Since(begun) >= allowed*3/4 {
			limit = min(2*limit, left)
		}
		pause := max(backoff/2+rand.N(backoff/2), min(failure.retryAfter, maxBackoff))
		backoff = min(2*backoff, maxBackoff)
		if time.Until(c.deadline) < pause+leastAttempt || !sleep(ctx, pause) {
			if last.cause = ctx.Err(); last.cause == nil {
				last.cause = context.DeadlineExceeded
			}
			break
		}
		c.channel.credentials.log().DebugContext(ctx, "larder: retrying", "error", failure.Error())
	}
	last.wasSent = wasSent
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
