package larder

import (
	"context"
	"errors"
	"time"

	pb "larder.example/larder/larderpb"
)

// maxLeases bounds the renewals, so that a loader that hangs does not block its key for good.
const maxLeases = 10

// The most values that one batch stores, and their most bytes.
const (
	maxStores     = 256
	maxStoreBytes = 1 << 20
)

// fillLease is the right to load a key. A write or a deletion of the key ends it.
type fillLease struct {
	client   *Client
	key      string
	token    uint64
	duration time.Duration
	begun    time.Time

	cancelEnd    func() // of the end at Close
	stopRenewals func()
}

// startRenewals renews the lease. Each request takes one of the slots.
func (l *fillLease) startRenewals(ctx context.Context, slots chan struct{}) {
	ctx, l.stopRenewals = context.WithCancel(context.WithoutCancel(ctx))
	go l.renew(ctx, slots)
}

// loaded is a lease with the outcome of its load, which may be nil.
type loaded struct {
	*fillLease
	outcome *outcome
}

// settleLeases stores each value or ends its lease, in the background. The result closes
// afterwards.
func (c *Client) settleLeases(
	ctx context.Context, all []loaded, ttl time.Duration,
) <-chan struct{} {
	var stores, ends []func(context.Context)
	shards := map[uint32][]loaded{}
	for _, one := range all {
		defer one.cancelEnd()
		if one.outcome != nil && one.outcome.hasValue {
			shard := c.placement.shardOf(fillKey{c.keyspaceName(), one.key})
			shards[shard] = append(shards[shard], one)
		} else {
			ends = append(ends, func(ctx context.Context) { one.end(ctx); one.stopRenewals() })
		}
	}
	for _, rest := range shards {
		for len(rest) > 0 {
			batch := rest[:storesInBatch(rest)]
			stores = append(stores, func(ctx context.Context) { c.storeAll(ctx, batch, ttl) })
			rest = rest[len(batch):]
		}
	}
	return c.background.startAll(ctx, append(stores, ends...))
}

func storesInBatch(all []loaded) int {
	bytes := 0
	for count, one := range all {
		bytes += len(one.key) + len(one.outcome.value)
		if count == maxStores || count > 0 && bytes > maxStoreBytes {
			return count
		}
	}
	return len(all)
}

// storeAll sends each value alone that the batch does not store, which also reports its error.
func (c *Client) storeAll(ctx context.Context, batch []loaded, ttl time.Duration) {
	for _, one := range batch {
		defer one.stopRenewals()
	}
	if len(batch) == 1 {
		batch[0].store(ctx, batch[0].outcome.value, ttl)
		return
	}
	request, keys := &pb.BatchRequest{}, []string{}
	for _, one := range batch {
		set := &pb.BatchOperation_Set{Set: one.setRequest(one.outcome.value, ttl)}
		request.Operations = append(request.Operations, &pb.BatchOperation{Operation: set})
		keys = append(keys, one.key)
	}
	storing := call{channel: c.calls, deadline: c.deadline(ctx)}
	reply, err := invoke(ctx, storing, c.calls.cache.Batch, request)
	if c.wrote(keys...); isTransient(err) {
		c.warn(ctx, "a batch of loaded values is not stored", keys[0], err)
		return
	}
	for index, one := range batch {
		if index >= len(reply.GetResults()) || reply.Results[index].GetError() != nil {
			<-c.background.start(ctx, func(ctx context.Context) {
				one.store(ctx, one.outcome.value, ttl)
			})
		}
	}
}

func (l *fillLease) renew(ctx context.Context, slots chan struct{}) {
	lease := l.duration
	request := l.request()
	request.Action = &pb.KeepFillRequest_LeaseMs{LeaseMs: millis(lease)}
	pause := lease/renewals - time.Since(l.begun)
	for ; sleep(ctx, pause) && time.Since(l.begun) < maxLeases*lease; pause = lease / renewals {
		select {
		case slots <- struct{}{}:
		case <-ctx.Done():
			return
		}
		err := l.send(ctx, time.Now().Add(max(lease-lease/renewals, leastSilence)), request)
		if <-slots; err != nil && !isTransient(err) {
			l.client.log().DebugContext(ctx, "larder: the fill lease is no longer renewed",
				"keyspace", l.client.keyspaceName(), "key", l.key, "error", err)
			return
		}
	}
}

func (l *fillLease) setRequest(value []byte, ttl time.Duration) *pb.SetRequest {
	options := []SetOption{fillToken(l.token)}
	if ttl != 0 {
		options = append(options, TTL(ttl))
	}
	return setRequest(l.client.keyspace, l.key, value, options)
}

func (l *fillLease) store(ctx context.Context, value []byte, ttl time.Duration) {
	c, request := l.client, l.setRequest(value, ttl)
	defer c.wrote(l.key)
	// The token counts only once, so the write needs no session.
	storing := call{channel: c.calls, deadline: c.deadline(ctx)}
	switch _, err := invoke(ctx, storing, c.calls.cache.Set, request); {
	case errors.Is(err, ErrNotHeld):
		c.log().InfoContext(ctx, "larder: the loaded value is not stored, because the key has "+
			"changed or the fill lease has expired", "keyspace", c.keyspaceName(), "key", l.key)
	case err != nil:
		c.warn(ctx, "the loaded value is not stored", l.key, err)
		// The write may have used all of its time.
		<-c.background.start(ctx, l.end)
	}
}

// end lets the next caller load at once.
func (l *fillLease) end(ctx context.Context) {
	c, request := l.client, l.request()
	request.Action = &pb.KeepFillRequest_End{End: true}
	err := l.send(ctx, c.deadline(ctx), request)
	if err != nil && !errors.Is(err, ErrNotHeld) {
		c.warn(ctx, "cannot end the fill lease, so it lasts until it expires", l.key, err)
	}
}

func (l *fillLease) request() *pb.KeepFillRequest {
	return &pb.KeepFillRequest{Key: []byte(l.key), Keyspace: l.client.keyspace, FillToken: l.token}
}

func (l *fillLease) send(
	ctx context.Context, deadline time.Time, request *pb.KeepFillRequest,
) error {
	calls := l.client.calls
	_, err := invoke(ctx, call{channel: calls, deadline: deadline}, calls.cache.KeepFill, request)
	return err
}
