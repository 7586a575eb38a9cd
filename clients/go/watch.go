package larder

import (
	"context"
	"errors"
	"iter"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	pb "larder.example/larder/larderpb"
)

const (
	// watchSilence is the time after which a watch leaves its node. A node reports its position
	// every second.
	watchSilence = 4 * time.Second
	resumePause  = 200 * time.Millisecond
)

// WatchOptions selects the changes of a watch. In a spread keyspace, a watch needs Key, or a Prefix
// with a whole hash tag.
type WatchOptions struct {
	Prefix string
	// Key selects one key, instead of Prefix.
	Key string
	// After continues after the [Change.Position] of an earlier watch.
	After *Position
	// Present begins with the existing keys. It excludes After. Those keys have no position, so
	// resume with Present again while the stored position is nil.
	Present bool
	// Previous fills [Change.Previous].
	Previous bool
}

// Position is a point in the order of all changes. To resume later, store all its fields.
type Position = pb.WatchPosition

// Change is a change of a key.
type Change struct {
	// Item is the state after the change. Found is false if the key is gone.
	Item
	// Reason is "present", "set", "touched", "deleted", "expired" or "evicted". For a write to a
	// collection it is "elements", and the item has [TypeCollection].
	Reason   string
	Previous Item
	// Position is nil for the reason "present".
	Position *Position
	// PreviousOmitted reports that Previous is empty although the key existed: it held a
	// collection, or a hash above 8 KiB.
	PreviousOmitted bool
}

// Watch returns once the watch has begun, so it reports every later write. The sequence yields each
// change once and in order, and resumes on another node after a failure. It can be used once.
//
// The sequence ends only with an error: the context's, or a final one such as [ErrCompacted]. An
// interruption among the present keys is final too. Leaving the loop ends the watch.
func (c *Client) Watch(
	ctx context.Context, options WatchOptions,
) (iter.Seq2[Change, error], error) {
	keys := &pb.WatchRange{
		Keyspace: c.keyspace, Prefix: []byte(options.Prefix), Key: []byte(options.Key),
	}
	w := &watch{client: c, request: &pb.WatchRequest{
		Ranges: []*pb.WatchRange{keys}, Collections: true,
		After: options.After, Present: options.Present, Previous: options.Previous,
	}}
	response, err := w.open(ctx)
	if err != nil {
		return nil, err
	}
	return func(yield func(Change, error) bool) {
		defer func() { w.stream.cancel() }()
		for ; err == nil; response, err = w.next(ctx) {
			for _, change := range response.Changes {
				if !yield(changeOf(change), nil) {
					err = invalid("the watch has ended; call Watch again")
					return
				}
			}
			if response.Position != nil {
				w.request.After, w.request.Present = response.Position, false
			}
		}
		yield(Change{}, err)
	}, nil
}

type watch struct {
	client  *Client
	request *pb.WatchRequest
	stream  *stream[pb.WatchResponse]
}

// open returns the first response of a new stream.
func (w *watch) open(ctx context.Context) (*pb.WatchResponse, error) {
	opened, first, err := openStream(ctx, w.client, w.client.waits, pb.CacheClient.Watch, w.request)
	if err == nil {
		w.stream = opened
	}
	return first, err
}

// next returns the next response, from another stream if necessary.
func (w *watch) next(ctx context.Context) (*pb.WatchResponse, error) {
	response, err := w.stream.receive(watchSilence)
	if err == nil {
		return response, nil
	}
	w.stream.cancel()
	failure := classify(err, false)
	c, rotationEnd := w.client, time.Now().Add(max(w.client.timeout, 2*tokenLifetime))
	// A node ends the streams of a token that was rotated. The new token may reach the file later.
	mayRotate := func() bool {
		return failure.Code == codes.Unauthenticated && time.Now().Before(rotationEnd)
	}
	for w.request.After != nil && (failure.isTransient() || mayRotate()) && !c.calls.isClosed() {
		if !sleep(ctx, resumePause) {
			break
		}
		c.log().DebugContext(ctx, "larder: resuming a watch", "error", failure.Error())
		if response, err = w.open(ctx); !errors.As(err, &failure) {
			return response, err
		}
	}
	failure.cause = ctx.Err()
	return nil, failure
}

func changeOf(change *pb.WatchedChange) Change {
	reason := strings.ToLower(strings.TrimPrefix(change.Reason.String(), "CHANGE_REASON_"))
	item := itemOfEntry(change.Entry)
	if change.IsCollection {
		item.Type = TypeCollection
	}
	previous := itemOfEntry(change.Previous)
	return Change{item, reason, previous, change.Position, change.PreviousOmitted}
}
