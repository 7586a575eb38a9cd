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
	// silentRequest is the age at which a request counts as failed, although it may still reply.
	silentRequest = fillWait + leastSilence
)

// flight is what the callers of one client share while a key is missing: one request, and one load.
//
// The request for the value or the lease runs in the background and is never cancelled, because
// only its reply has the lease's token. The lease goes to any caller that still waits, which then
// runs its own loader. If that caller gives up, another one does the same.
//
// An outcome counts only for the callers that asked before its request was sent, or its load began.
// A later caller may have seen an invalidation that the outcome lacks. All such callers share the
// next request and the next load, so none waits for more than two loads.
//
// The mutex of flights guards all fields.
type flight struct {
	key         fillKey
	callers     map[*fill]struct{}
	outcome     *outcome
	requested   time.Time  // of the request that has not replied, or zero
	lease       *fillLease // granted, and not yet taken by a caller
	loader      *fill
	loaderUntil time.Time // when the others stop waiting for the loader

	failingSince time.Time // when the first request failed since the last reply, or zero
	failure      error     // of a later one
}

type fillKey struct{ keyspace, key string }

// outcome has neither a value nor an error if the loader of many keys has left this one out.
type outcome struct {
	asOf     time.Time
	value    []byte
	hasValue bool
	err      error
}

// flights has each flight for as long as its callers and its request.
type flights struct {
	mutex sync.Mutex
	all   map[fillKey]*flight
}

func (f *flight) isLoading(now time.Time) bool { return now.Before(f.loaderUntil) }

// publish wakes the callers. The outcome may be nil.
func (f *flight) publish(outcome *outcome) {
	if outcome != nil && (f.outcome == nil || !outcome.asOf.Before(f.outcome.asOf)) {
		f.outcome = outcome
	}
	for caller := range f.callers {
		caller.changed[f] = struct{}{}
		select {
		case caller.woken <- struct{}{}:
		default:
		}
	}
}

// requestEnded takes nil for a reply.
func (f *flight) requestEnded(failure error) {
	f.requested = time.Time{}
	switch {
	case failure == nil:
		f.failingSince, f.failure = time.Time{}, nil
	case f.failingSince.IsZero():
		f.failingSince = time.Now()
	default:
		f.failure = failure
	}
}

// join needs the mutex.
func (s *flights) join(key fillKey, caller *fill) *flight {
	if s.all[key] == nil {
		s.all[key] = &flight{key: key, callers: map[*fill]struct{}{}}
	}
	s.all[key].callers[caller] = struct{}{}
	return s.all[key]
}

// leave needs the mutex. The last caller that leaves ends a lease that no caller has taken.
func (s *flights) leave(ctx context.Context, f *flight, caller *fill) {
	if delete(f.callers, caller); len(f.callers) > 0 {
		return
	}
	if f.lease != nil {
		f.lease.client.background.start(ctx, f.lease.end)
		f.lease.cancelEnd()
		f.lease = nil
	}
	if f.requested.IsZero() && s.all[f.key] == f {
		delete(s.all, f.key)
	}
}

// request asks for the value or the lease in the background. It needs the mutex.
func (c *Client) request(ctx context.Context, f *flight, options LoadOptions) {
	sent := time.Now()
	f.requested = sent
	c.background.start(ctx, func(ctx context.Context) {
		item, lease, err := c.getOrClaim(ctx, f.key.key, options)
		var result *outcome
		var failure error
		switch {
		case isTransient(err):
			failure = withCause(context.WithoutCancel(ctx), err)
			sleep(ctx, leastAttempt)
		case err != nil:
			result = &outcome{asOf: time.Now(), err: err}
		case lease == nil && item.Found:
			result = &outcome{asOf: sent, value: item.Value, hasValue: true}
		}
		if lease != nil || item.Found {
			c.breaker.replied(f.key)
		}
		c.flights.mutex.Lock()
		defer c.flights.mutex.Unlock()
		if f.requested.Equal(sent) {
			f.requestEnded(failure)
		}
		// A key has one lease, so of two tokens the lower one has ended.
		if lease != nil && (f.lease == nil || f.lease.token < lease.token) {
			lease, f.lease = f.lease, lease
		}
		if lease != nil {
			lease.cancelEnd()
		}
		f.publish(result)
		c.flights.leave(ctx, f, nil)
	})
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
	lease := &fillLease{
		client: c, key: key, token: reply.FillToken, duration: options.Lease, begun: time.Now(),
		stopRenewals: func() {},
	}
	lease.cancelEnd = c.background.atClose(ctx, lease.end)
	return item, lease, nil
}
