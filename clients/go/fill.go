package larder

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
)

const (
	// checkInterval is the longest time between the checks by which a waiting caller sees that the
	// cluster is alive.
	checkInterval = 500 * time.Millisecond
	// leastLeaseSilence is the least silence after which the other leases of a call count as taken.
	leastLeaseSilence = 100 * time.Millisecond
	// pausePerKey is the least time between two looks at all keys of a call.
	pausePerKey = 10 * time.Microsecond
	// never is longer than any wait.
	never = 100 * 365 * 24 * time.Hour
)

// fill is one call of GetOrLoad or GetOrLoadMany.
//
// It reads its keys, and joins the flight of each missing one. It then waits for an outcome that is
// fresh enough, or for the lease to load the key itself. With several keys, it loads those whose
// leases it gets, and only then waits for the others. A node does not say that a lease is taken, so
// silence after the other replies counts as that.
//
// Each lease takes a request of its own, and only a window of them is in flight. Once the first
// lease is due for renewal, the call loads what it has before it asks for more. So it never holds
// more leases than it can renew.
type fill struct {
	*Client
	options LoadOptions
	load    func(context.Context, []string) (map[string][]byte, error)
	mayLack bool // whether a loader may leave a key out

	asked time.Time
	// bound is when MaxWait is used up. Loads in this process move it.
	bound time.Time
	// patience is how long the cluster may fail before the call loads without it, or gives up.
	patience time.Duration

	values    map[string][]byte // a value may be due for a refresh
	missing   map[string]bool   // true if the key's shard has failed the first read
	woken     chan struct{}
	requested map[*flight]bool
	taken     map[*flight]*fillLease // what this call will load; no lease while Larder is down

	changed  flightSet // since the last step; the mutex of flights guards it
	pending  flightSet // what this call waits for
	asking   flightSet // of those, what waits for another process
	window   flightSet // of those, what has a request of this call
	queued   flightSet // of those, what waits for room in the window
	queue    []*flight // the order of queued
	roundEnd time.Time // when the first of the taken leases is due for renewal
}

type flightSet = map[*flight]struct{}

func (f *fill) id(key string) fillKey { return fillKey{f.keyspaceName(), key} }

func (f *fill) run(ctx context.Context, keys []string) (map[string][]byte, error) {
	wanted, err := f.read(ctx, keys)
	if err == nil && len(wanted) > 0 {
		if err = f.resolve(ctx, wanted); err != nil && len(f.missing) == 0 {
			if ctx.Err() != context.Canceled {
				f.warn(ctx, "the refresh has failed; returning the cached value", wanted[0], err)
			}
			err = nil
		}
	}
	if err != nil {
		return nil, err
	}
	return f.values, nil
}

// read returns the keys that are missing, or due for a refresh.
func (f *fill) read(ctx context.Context, keys []string) (wanted []string, err error) {
	if f.options.FailOpen {
		f.placement.refresh(ctx, f.keyspaceName())
	}
	shards := map[uint32][]string{}
	for _, key := range keys {
		shard := f.placement.shardOf(f.id(key))
		shards[shard] = append(shards[shard], key)
	}
	for _, part := range shards {
		items, skips := make([]Item, len(part)), false
		get := func(deadline time.Time) error { return f.get(ctx, deadline, part, items) }
		if patience := earlier(f.asked.Add(f.patience), f.bound); f.options.FailOpen {
			skips, err = f.readOrSkip(ctx, f.id(part[0]), patience, f.bound, get)
		} else {
			err = get(earlier(f.deadline(ctx), f.bound))
		}
		if err != nil {
			return nil, err
		}
		for index, item := range items {
			if item.Found {
				f.values[part[index]] = item.Value
			} else {
				f.missing[part[index]] = skips
			}
			if !item.Found || item.TTL != 0 && item.TTL <= f.options.Refresh {
				wanted = append(wanted, part[index])
			}
		}
	}
	f.counters.hits.Add(uint64(len(f.values)))
	f.counters.misses.Add(uint64(len(f.missing)))
	return wanted, nil
}

func (f *fill) get(ctx context.Context, end time.Time, keys []string, items []Item) (err error) {
	ctx, cancel := context.WithDeadline(ctx, end)
	defer cancel()
	if len(keys) == 1 {
		items[0], err = f.Get(ctx, keys[0])
	} else {
		gets := make([]Op, len(keys))
		for index, key := range keys {
			gets[index] = Get(key)
		}
		for index, result := range f.Batch(ctx, gets...) {
			if items[index] = result.Item; err == nil {
				err = result.Err
			}
		}
	}
	if err == nil && f.reads.Consistency != Local {
		f.breaker.replied(f.id(keys[0]))
	}
	return err
}

func (f *fill) resolve(ctx context.Context, keys []string) error {
	f.woken, f.requested = make(chan struct{}, 1), map[*flight]bool{}
	f.taken = map[*flight]*fillLease{}
	f.changed, f.pending, f.asking = flightSet{}, flightSet{}, flightSet{}
	f.window, f.queued = flightSet{}, flightSet{}
	var joined []*flight
	f.flights.mutex.Lock()
	for _, key := range keys {
		joined = append(joined, f.flights.join(f.id(key), f))
		f.pending[joined[len(joined)-1]] = struct{}{}
	}
	f.flights.mutex.Unlock()
	// Also after a panic of the loader.
	defer f.leaveAll(ctx, joined)

	begun, interval := time.Now(), min(f.timeout/2, checkInterval)
	var silence time.Duration
	var loadAt, lookAt time.Time
	for {
		if err := f.ended(ctx); err != nil {
			return err
		}
		now, taken := time.Now(), len(f.taken)
		var due []*flight
		// Time alone can change what a key needs.
		if !now.Before(lookAt) || len(f.asking) > 0 && !now.Before(f.bound) {
			due, lookAt = joined, now.Add(max(interval, time.Duration(len(joined))*pausePerKey))
		}
		if taken == 0 {
			f.roundEnd = now.Add(f.options.Lease / renewals)
		}
		if err := f.stepAll(ctx, due, now); err != nil {
			return err
		}
		if taken == 0 {
			silence = min(max(now.Sub(begun), leastLeaseSilence), checkInterval)
			if loadAt = now.Add(never); len(f.queued) > 0 {
				silence = checkInterval
			}
		}
		if len(f.taken) > taken {
			loadAt = earlier(now.Add(silence), f.bound)
		}
		end, isRoundOver := earlier(now.Add(interval), loadAt), len(f.asking) == len(f.queued)
		switch {
		case len(f.taken) > 0 && (isRoundOver || !now.Before(loadAt)):
			if err := f.loadTaken(ctx); err != nil || len(f.pending) == 0 {
				return err
			}
			begun, lookAt = time.Now(), now
		case len(f.pending) == 0:
			return nil
		case len(f.asking) == 0:
			f.wait(ctx, end)
			f.bound = f.bound.Add(time.Since(now))
		case !now.Before(f.bound):
			for flight := range f.asking {
				return f.tooLate(flight.key.key)
			}
		case !f.wait(ctx, earlier(end, f.bound)):
			for flight := range f.asking {
				if _, isQueued := f.queued[flight]; !isQueued {
					f.checkShard(ctx, flight.key)
				}
			}
		}
	}
}

// wait returns false if nothing has happened until the end.
func (f *fill) wait(ctx context.Context, end time.Time) bool {
	select {
	case <-f.woken:
	case <-ctx.Done():
	case <-f.background.closing.Done():
	case <-time.After(time.Until(end)):
		return false
	}
	return true
}

func (f *fill) ended(ctx context.Context) error {
	if ctx.Err() == nil && f.background.closing.Err() != nil {
		closed, cancel := context.WithCancelCause(ctx)
		cancel(errClosed)
		ctx = closed
	}
	return loadWaitEnded(ctx)
}

// loadWaitEnded returns nil while the context lasts.
func loadWaitEnded(ctx context.Context) error {
	if ctx.Err() == nil {
		return nil
	}
	return interrupted(ctx, "the wait for the value or its fill lease")
}

func (f *fill) tooLate(key string) error {
	return &Error{
		Code: codes.DeadlineExceeded, Reason: ErrMaxWait, Applied: No,
		Message: fmt.Sprintf("neither the value of %q nor its fill lease came within MaxWait "+
			"(%v); another process may be loading it, so try again", key, f.options.MaxWait),
	}
}

// stepAll takes the next step for the flights that are due, have changed, or now have room.
func (f *fill) stepAll(ctx context.Context, due []*flight, now time.Time) error {
	f.flights.mutex.Lock()
	defer f.flights.mutex.Unlock()
	due, f.changed = slices.AppendSeq(slices.Clip(due), maps.Keys(f.changed)), flightSet{}
	for len(due) > 0 || len(f.queue) > 0 && f.hasRoom(now) {
		var flight *flight
		if len(due) > 0 {
			flight, due = due[0], due[1:]
		} else {
			flight, f.queue = f.queue[0], f.queue[1:]
			delete(f.queued, flight)
		}
		if _, isPending := f.pending[flight]; !isPending {
			continue
		}
		waits, err := f.step(ctx, flight, now)
		if err != nil {
			return err
		}
		if waits && !flight.isLoading(now) {
			f.asking[flight] = struct{}{}
			continue
		}
		delete(f.asking, flight)
		delete(f.window, flight)
		delete(f.queued, flight)
		if !waits {
			delete(f.pending, flight)
			if _, isTaken := f.taken[flight]; !isTaken {
				f.flights.leave(ctx, flight, f)
			}
		}
	}
	return nil
}

func (f *fill) hasRoom(now time.Time) bool {
	return len(f.window) < maxInFlight && now.Before(f.roundEnd)
}

// step takes the next step for a key. It waits no longer once the key is settled or taken.
func (f *fill) step(ctx context.Context, flight *flight, now time.Time) (waits bool, err error) {
	_, isMissing := f.missing[flight.key.key]
	if outcome := flight.outcome; outcome != nil && f.asked.Before(outcome.asOf) {
		switch {
		case outcome.err != nil && isMissing:
			return false, outcome.err
		case outcome.err != nil:
			return false, nil
		case outcome.hasValue || f.mayLack:
			f.settle(flight.key.key, bytes.Clone(outcome.value), outcome.hasValue)
			return false, nil
		}
	}
	if flight.isLoading(now) {
		return isMissing, nil
	}
	if !flight.requested.IsZero() && now.Sub(flight.requested) > silentRequest {
		flight.requestEnded(&Error{
			Code: codes.DeadlineExceeded, Reason: ErrUnreachable, Applied: No,
			Message: "the request for the fill lease had no reply in time",
			cause:   context.DeadlineExceeded,
		})
	}
	isDown := false
	if flight.lease == nil && isMissing {
		if isDown, err = f.isDown(flight, now); err != nil {
			return false, err
		}
	}
	switch {
	case flight.lease != nil || isDown:
		f.taken[flight], flight.lease = flight.lease, nil
		flight.loader, flight.loaderUntil = f, now.Add(maxLeases*f.options.Lease)
		flight.publish(nil)
		return false, nil
	case !flight.requested.IsZero():
		// Only the caller that has asked for a refresh waits, and not for long.
		return isMissing || f.requested[flight] && now.Sub(f.asked) < silentRequest, nil
	case !isMissing && f.requested[flight]:
		return false, nil
	case !isMissing && len(f.requested) > 0 && now.Sub(f.asked) >= silentRequest:
		return false, nil
	}
	if delete(f.window, flight); !f.hasRoom(now) {
		if _, isQueued := f.queued[flight]; !isQueued {
			f.queued[flight], f.queue = struct{}{}, append(f.queue, flight)
		}
		return true, nil
	}
	delete(f.queued, flight)
	f.requested[flight], f.window[flight] = true, struct{}{}
	f.request(ctx, flight, f.options)
	return true, nil
}

// isDown reports whether the call loads the key without Larder. Without FailOpen, it fails instead.
func (f *fill) isDown(flight *flight, now time.Time) (bool, error) {
	since, err := flight.failingSince, flight.failure
	if outage := f.breaker.outage(flight.key); outage.isFailing() {
		isLate := !now.Before(earlier(f.bound, f.asked.Add(f.patience)))
		if f.options.FailOpen && (outage.isAway() || outage.isProven() && isLate) {
			return true, nil
		}
		if outage.isProven() || !f.options.FailOpen {
			since, err = outage.since, outage.failure.Load()
		}
	}
	if err == nil || min(now.Sub(since), now.Sub(f.asked)) < f.patience {
		return f.missing[flight.key.key], nil
	}
	if f.options.FailOpen {
		return true, nil
	}
	return false, err
}

func (f *fill) settle(key string, value []byte, hasValue bool) {
	delete(f.missing, key)
	if delete(f.values, key); hasValue {
		f.values[key] = value
	}
}

func (f *fill) loadTaken(ctx context.Context) error {
	var keys []string
	slots := make(chan struct{}, maxInFlight)
	for flight, lease := range f.taken {
		keys = append(keys, flight.key.key)
		if lease != nil {
			lease.startRenewals(ctx, slots)
		} else {
			f.warnOfOutage(ctx, flight.key)
		}
	}
	slices.Sort(keys)
	begun := time.Now()
	f.counters.loads.Add(1)
	values, err := f.callLoader(ctx, keys, begun)
	f.bound = f.bound.Add(time.Since(begun))
	outcomes := map[string]*outcome{}
	if err != nil {
		f.counters.loadErrors.Add(1)
	}
	for _, key := range keys {
		if value, hasValue := values[key]; err == nil {
			// The caller may change its value before the others have read it.
			outcomes[key] = &outcome{asOf: begun, value: bytes.Clone(value), hasValue: hasValue}
			f.settle(key, value, hasValue)
		} else if !hasEnded(ctx) {
			// The end of the caller's own context is no failure of the load.
			outcomes[key] = &outcome{asOf: begun, err: err}
		}
	}
	// The caller has its result, and needs time to use it.
	end := earlier(f.bound, time.Now().Add(min(time.Until(f.deadline(ctx)), f.timeout)/2))
	if f.options.FailOpen {
		end = earlier(end, time.Now().Add(awayAfter))
	}
	if settled := f.finish(ctx, outcomes); settled != nil {
		await(ctx, settled, time.Until(end))
	}
	return err
}

// callLoader shares a panic as an error, and lets it continue in this goroutine.
func (f *fill) callLoader(
	ctx context.Context, keys []string, begun time.Time,
) (map[string][]byte, error) {
	hasReturned := false
	defer func() {
		if hasReturned {
			return
		}
		if f.counters.loadErrors.Add(1); hasEnded(ctx) {
			return
		}
		outcomes, aborted := map[string]*outcome{}, &outcome{asOf: begun, err: &Error{
			Code: codes.Aborted, Reason: ErrLoadAborted, Applied: No,
			Message: fmt.Sprintf("the loader of another caller has panicked for %q", keys[0]),
		}}
		for _, key := range keys {
			outcomes[key] = aborted
		}
		f.finish(ctx, outcomes)
	}()
	values, err := f.load(ctx, slices.Clone(keys))
	hasReturned = true
	return values, err
}

// warnOfOutage logs only the first load of an outage that probes have confirmed.
func (f *fill) warnOfOutage(ctx context.Context, key fillKey) {
	if outage := f.breaker.outage(key); !outage.isFailing() {
		f.warn(ctx, "loading without the cache", key.key, ErrUnreachable)
	} else if !outage.isLogged.Swap(true) {
		f.warn(ctx, "loading without the cache", key.key, outage.failure.Load())
	}
}

// hasEnded does not wait for the context's timer, because a loader may have its own.
func hasEnded(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ctx.Err() != nil || ok && !time.Now().Before(deadline)
}

// finish stores or gives up each key that this call has taken. The result closes afterwards, and
// is nil without a lease.
func (f *fill) finish(ctx context.Context, outcomes map[string]*outcome) <-chan struct{} {
	f.flights.mutex.Lock()
	defer f.flights.mutex.Unlock()
	var leases []loaded
	for flight, lease := range f.taken {
		outcome := outcomes[flight.key.key]
		if lease != nil {
			leases = append(leases, loaded{lease, outcome})
		}
		if flight.loader == f {
			flight.loader, flight.loaderUntil = nil, time.Time{}
		}
		flight.publish(outcome)
		f.flights.leave(ctx, flight, f)
	}
	if clear(f.taken); leases == nil {
		return nil
	}
	return f.settleLeases(ctx, leases, f.options.TTL)
}

func (f *fill) leaveAll(ctx context.Context, joined []*flight) {
	f.finish(ctx, nil)
	f.flights.mutex.Lock()
	defer f.flights.mutex.Unlock()
	for _, flight := range joined {
		f.flights.leave(ctx, flight, f)
	}
}
