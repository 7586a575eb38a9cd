package larder

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	pb "larder.example/larder/larderpb"
)

const (
	// fillWait limits one wait at a node for another client's load.
	fillWait = 2 * time.Second
	// sharedWait is how long a request stands in for later callers. Its node may be silent.
	sharedWait = 500 * time.Millisecond
)

// leaseRequests lets the concurrent callers of a key share one request for its fill lease.
//
// Such a request outlives its caller, because only its reply has the token that ends the lease.
// Without sharing, each caller that gives up would leave one more waiter at the node.
type leaseRequests struct {
	mutex  sync.Mutex
	latest map[fillKey]*leaseRequest
}

type fillKey struct{ keyspace, key string }

type leaseRequest struct {
	begun time.Time
	done  chan struct{}
	err   error // valid after done
}

// join returns a recent request for the key, or a new one that the caller must send and finish.
func (r *leaseRequests) join(key fillKey) (request *leaseRequest, isNew bool) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if request = r.latest[key]; request != nil && time.Since(request.begun) < sharedWait {
		return request, false
	}
	r.latest[key] = &leaseRequest{begun: time.Now(), done: make(chan struct{})}
	return r.latest[key], true
}

func (r *leaseRequests) finish(key fillKey, request *leaseRequest) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if r.latest[key] == request {
		delete(r.latest, key)
	}
	close(request.done)
}

// requestLease waits a while for the key's value or its lease. If it returns neither, the caller
// reads the key again: the reply to another caller's request may be older than this call.
func (c *Client) requestLease(
	ctx context.Context, key string, options LoadOptions, waits bool,
) (Item, *fillLease, error) {
	ctx, leave := c.background.untilClose(ctx)
	defer leave()
	id := fillKey{c.keyspace, key}
	request, isNew := c.leaseRequests.join(id)
	if !isNew {
		if waits && await(ctx, request.done, sharedWait) && isTransient(request.err) {
			return Item{}, nil, request.err
		}
		return Item{}, nil, loadWaitEnded(ctx)
	}

	var item Item
	leases := make(chan *fillLease)
	c.background.start(ctx, func(lasting context.Context) {
		defer c.leaseRequests.finish(id, request)
		var lease *fillLease
		if item, lease, request.err = c.getOrClaim(lasting, key, options); lease != nil {
			select {
			case leases <- lease:
			case <-ctx.Done():
				lease.end(lasting)
			}
		}
	})
	select {
	case lease := <-leases:
		return item, lease, nil
	case <-request.done:
		if item.Found || ctx.Err() == nil {
			return item, nil, request.err
		}
	case <-time.After(fillWait + leastSilence):
		return Item{}, nil, &Error{
			Code: codes.DeadlineExceeded, Reason: ErrUnreachable, Applied: No,
			Message: "the request for the fill lease had no reply in time",
		}
	case <-ctx.Done():
	}
	return Item{}, nil, loadWaitEnded(ctx)
}

// loadWaitEnded returns nil while the context lasts.
func loadWaitEnded(ctx context.Context) error {
	if ctx.Err() == nil {
		return nil
	}
	return interrupted(ctx, "the wait for the value or its fill lease")
}

// getOrClaim sends one Get with a fill. All results are empty if another client is still loading.
func (c *Client) getOrClaim(
	ctx context.Context, key string, options LoadOptions,
) (Item, *fillLease, error) {
	channel, release := c.waits.acquire()
	defer release()
	request := &pb.GetRequest{
		Key: []byte(key), Keyspace: c.keyspace,
		Fill: &pb.Fill{LeaseMs: millis(options.Lease), RefreshMs: millis(options.Refresh)},
	}
	var reply *pb.GetResponse
	begun, claiming := time.Now(), call{channel: channel, deadline: c.deadline(ctx), lingers: true}
	failure := claiming.try(ctx, fillWait, func(attempt *attempt) (err error) {
		reply, err = channel.cache.Get(attempt, request)
		return err
	})
	if failure != nil {
		if failure.fromNode && failure.Code == codes.DeadlineExceeded &&
			time.Since(begun) > fillWait/2 {
			return Item{}, nil, nil
		}
		return Item{}, nil, failure
	}
	item, err := itemOfGet(key, reply)
	if reply.FillToken == 0 {
		return item, nil, err
	}
	return item, &fillLease{c, key, reply.FillToken, options, time.Now()}, nil
}
