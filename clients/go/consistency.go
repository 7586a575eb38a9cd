package larder

import (
	"context"
	"time"

	"google.golang.org/grpc"

	pb "larder.example/larder/larderpb"
)

// Consistency says how fresh a read must be.
type Consistency pb.Consistency

const (
	// Linearizable sees every write that was acknowledged before the read began. It is the default.
	Linearizable = Consistency(pb.Consistency_CONSISTENCY_UNSPECIFIED)
	// LeaderLease is linearizable without a quorum round, if the drift of the clocks is bounded.
	LeaderLease = Consistency(pb.Consistency_CONSISTENCY_LEASE)
	// Local reads the state of any node, which may be stale. It also works without a quorum.
	Local = Consistency(pb.Consistency_CONSISTENCY_LOCAL)
)

// ReadOptions holds the settings of [Client.WithReadOptions].
type ReadOptions struct {
	Consistency Consistency
	// MinRevision makes a Local read wait for this revision, such as the version of an own write.
	MinRevision uint64
	// MaxStaleness keeps a Local read from nodes that lag by more than this time.
	MaxStaleness time.Duration
}

// WithReadOptions returns a client whose reads have these options, also in batches and scans. Both
// clients share their connections and their session. A transaction is always linearizable.
func (c *Client) WithReadOptions(options ReadOptions) *Client {
	derived := *c
	derived.reads = options
	return &derived
}

func (options ReadOptions) encode() *pb.ReadOptions {
	if options == (ReadOptions{}) {
		return nil
	}
	return &pb.ReadOptions{
		Consistency: pb.Consistency(options.Consistency), MinRevision: options.MinRevision,
		MaxStalenessMs: millis(options.MaxStaleness),
	}
}

func (options ReadOptions) check() error {
	return checkOptionalDuration("ReadOptions.MaxStaleness", options.MaxStaleness)
}

// cacheMethod is a method expression, such as pb.CacheClient.Get. It fits every channel.
type cacheMethod[Request, Response any] func(
	pb.CacheClient, context.Context, Request, ...grpc.CallOption,
) (Response, error)

// read sends a request that has the client's read options, to a node that can serve them.
func read[Request, Response any](
	ctx context.Context, c *Client, method cacheMethod[Request, Response], request Request,
) (response Response, err error) {
	if err := c.reads.check(); err != nil {
		return response, err
	}
	reading := call{channel: c.calls, deadline: c.deadline(ctx), bytes: sizeOf(request)}
	if c.reads.Consistency == Local {
		var release func()
		reading.channel, release = c.local.acquire()
		defer release()
	}
	err = reading.retry(ctx, func(attempt *attempt) error {
		response, err = method(reading.channel.cache, attempt, request)
		return err
	})
	return response, err
}
