package larder

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	pb "larder.example/larder/larderpb"
)

const (
	// awayAfter is the time without a reply after which a shard is away. A failover takes less.
	awayAfter    = 3 * time.Second
	probeTimeout = time.Second
	// probePause is the least time between two probes of a shard.
	probePause = 250 * time.Millisecond
	// A probe that ends this much too late proves only that this process was stalled. But a process
	// that always stalls needs a verdict too, so only some probes are excused.
	probeStall = 200 * time.Millisecond
	maxExcuses = 3
)

// breaker is a circuit breaker for each shard, which tells loads when to go without Larder.
//
// A call that fails or is late only raises a suspicion, because its deadline may be too short for a
// healthy cluster. The verdict comes from probes, which have a timeout of their own. They go on
// until the shard replies, so no call has to try whether it is back.
//
// A slow link is silent for a while too. So silence proves nothing until the shard is away, and a
// second probe waits that long for its reply.
type breaker struct {
	placement *placement

	mutex   sync.RWMutex
	outages []*outage
	checked map[uint32]time.Time // by shard
}

// outage is a suspicion against the shard of a key. Which shard that is may be known only later.
type outage struct {
	key      fillKey
	since    time.Time
	probed   signal                // the outage is proven, or over
	decided  signal                // the shard is away, or the outage is over
	failure  atomic.Pointer[Error] // of the latest probe
	isOver   atomic.Bool
	isLogged atomic.Bool
}

// signal is an event that may be raised more than once.
type signal struct {
	context.Context
	raise context.CancelFunc
}

func newSignal() (s signal) {
	s.Context, s.raise = context.WithCancel(context.Background())
	return s
}

func (o *outage) isFailing() bool { return o != nil && o.failure.Load() != nil }

// isProven reports whether the shard is away, or a probe has failed by more than silence.
func (o *outage) isProven() bool { return o.isFailing() && o.probed.Err() != nil }

func (o *outage) isAway() bool { return o != nil && o.decided.Err() != nil && !o.isOver.Load() }

// outage returns nil if the key's shard is under no suspicion.
func (b *breaker) outage(key fillKey) *outage {
	b.mutex.RLock()
	defer b.mutex.RUnlock()
	return b.find(key)
}

func (b *breaker) find(key fillKey) *outage {
	for _, outage := range b.outages {
		if b.placement.shardOf(outage.key) == b.placement.shardOf(key) {
			return outage
		}
	}
	return nil
}

// replied acquits a shard. Any reply does, because the probes of a busy client may be late too.
func (b *breaker) replied(key fillKey) {
	if outage := b.outage(key); outage != nil {
		b.end(outage)
	}
}

func (b *breaker) end(ended *outage) {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	b.outages = slices.DeleteFunc(b.outages, func(one *outage) bool { return one == ended })
	ended.isOver.Store(true)
	ended.probed.raise()
	ended.decided.raise()
}

// checkShard probes the shard of a call that waits for another client, and so hears nothing.
func (c *Client) checkShard(ctx context.Context, key fillKey) {
	b, shard, now := c.breaker, c.placement.shardOf(key), time.Now()
	b.mutex.Lock()
	isDue := now.Sub(b.checked[shard]) > probePause
	if isDue {
		b.checked[shard] = now
	}
	b.mutex.Unlock()
	if isDue {
		c.suspect(ctx, key, now)
	}
}

func (c *Client) suspect(ctx context.Context, key fillKey, since time.Time) *outage {
	b := c.breaker
	b.mutex.Lock()
	defer b.mutex.Unlock()
	suspicion := b.find(key)
	if suspicion == nil {
		suspicion = &outage{key: key, since: since, probed: newSignal(), decided: newSignal()}
		b.outages = append(b.outages, suspicion)
		go c.probe(context.WithoutCancel(ctx), suspicion)
	}
	return suspicion
}

func (c *Client) probe(ctx context.Context, o *outage) {
	defer c.breaker.end(o)
	// Unlike a Get, a count transfers no value.
	request := ListKey(o.key.key).Len().encode(c.keyspace).GetLook()
	patient, stop := context.WithCancel(ctx)
	defer stop()
	go c.probePatiently(patient, o, request)
	// Only the time in which this process could have heard a reply counts.
	since := o.since
	if time.Since(since) > awayAfter-probeTimeout+probeStall {
		since = time.Now()
	}
	for excuses := 0; !o.isOver.Load(); {
		begun := time.Now()
		probing := call{channel: c.calls, deadline: begun.Add(probeTimeout)}
		// WRONG_TYPE is as good as any reply.
		_, err := invoke[*pb.LookRequest](ctx, probing, c.calls.cache.Look, request)
		if !isTransient(err) || c.calls.isClosed() {
			return
		}
		if time.Since(begun) > probeTimeout+probeStall && excuses < maxExcuses {
			since = since.Add(time.Since(begun))
			excuses++
			continue
		}
		failure, isLong := err.(*Error), time.Since(since) >= awayAfter
		o.failure.Store(failure)
		if isLong || failure.fromNode && failure.Code != codes.DeadlineExceeded || c.calls.isDown() {
			o.probed.raise()
		}
		if isLong {
			o.decided.raise()
		}
		sleep(ctx, probePause-time.Since(begun))
	}
}

// probePatiently makes single attempts, which outlast the replacement of a silent connection.
func (c *Client) probePatiently(ctx context.Context, o *outage, request *pb.LookRequest) {
	for sleep(ctx, probePause) {
		probing := call{channel: c.calls, deadline: time.Now().Add(awayAfter)}
		failure := probing.try(ctx, awayAfter, func(attempt *attempt) error {
			_, err := c.calls.cache.Look(attempt, request)
			return err
		})
		if failure == nil || !failure.isTransient() {
			c.breaker.end(o)
			return
		}
	}
}

// readOrSkip calls read with a deadline, unless the caller should load without Larder. That is so
// if the shard is away, or is known to fail when patience ends. No wait passes the limit.
func (c *Client) readOrSkip(
	ctx context.Context, key fillKey, patience, limit time.Time, read func(time.Time) error,
) (skips bool, err error) {
	begun, suspicion := time.Now(), c.breaker.outage(key)
	if !suspicion.isFailing() {
		// The attempts of the read are too short for a slow link, so the probes begin meanwhile.
		late := time.AfterFunc(probeTimeout, func() { c.suspect(ctx, key, begun) })
		err = read(earlier(patience, begun.Add(awayAfter-probeTimeout)))
		late.Stop()
		if !isTransient(err) || c.calls.isClosed() {
			return false, err
		}
		suspicion = c.suspect(ctx, key, begun)
	}
	await(ctx, suspicion.decided.Done(), time.Until(patience))
	// No deadline, however short, makes a node refuse a connection.
	isKnown := func() bool { return suspicion.isProven() || c.calls.isDown() }
	if !isKnown() {
		await(ctx, suspicion.probed.Done(), time.Until(limit))
	}
	switch {
	case ctx.Err() != nil:
		return false, loadWaitEnded(ctx)
	case suspicion.isOver.Load():
		return false, read(earlier(limit, c.deadline(ctx)))
	case isKnown():
		return true, nil
	case err == nil:
		return false, suspicion.failure.Load()
	}
	return false, err
}

func earlier(one, other time.Time) time.Time {
	if other.Before(one) {
		return other
	}
	return one
}
