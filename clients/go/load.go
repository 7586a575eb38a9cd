package larder

import (
	"cmp"
	"context"
	"time"
)

// LoadOptions holds the settings of [Client.GetOrLoad].
type LoadOptions struct {
	// TTL is that of a loaded value. With 0, the value never expires.
	TTL time.Duration
	// Lease is how long other callers wait for a loader whose process has died. The client renews
	// the lease until the loader has run for 10 leases. The default is 10 s.
	Lease time.Duration
	// Refresh lets one caller load a value that expires within this time. No other caller waits.
	Refresh time.Duration
	// FailOpen calls the loader also while the cluster is unavailable, without stampede protection.
	// The cluster gets [Config.Timeout] to reply, and at most half of the context's remaining time.
	FailOpen bool
}

// GetOrLoad reads a key. If the key is missing, it calls load at most once, and stores the value.
//
// Among all clients, only one calls load at a time, and the others wait for its value (stampede
// protection). [Config.Timeout] counts neither load nor that wait. load runs in the caller's
// goroutine, and should return when its context ends.
//
// A loaded value is returned even if it cannot be stored: for example if it is too large, or if the
// key was written or deleted during the load. An error of load is returned unchanged, except that a
// failed refresh returns the cached value. [Config.Logger] gets the errors that are not returned.
func (c *Client) GetOrLoad(
	ctx context.Context, key string, options LoadOptions,
	load func(context.Context) ([]byte, error),
) ([]byte, error) {
	if err := cmp.Or(
		checkOptionalDuration("LoadOptions.TTL", options.TTL),
		checkOptionalDuration("LoadOptions.Lease", options.Lease),
		checkOptionalDuration("LoadOptions.Refresh", options.Refresh),
	); err != nil {
		return nil, err
	}
	options.Lease = cmp.Or(options.Lease, 10*time.Second)
	cached, lease, err := c.awaitValueOrLease(ctx, key, options)
	value := cached.Value
	switch {
	case lease != nil:
		value, err = lease.fill(ctx, load)
	case options.FailOpen && !cached.Found && isTransient(err) && ctx.Err() == nil &&
		c.background.closing.Err() == nil:
		c.warn(ctx, "loading without the cache", key, err)
		value, err = load(ctx)
	}
	switch {
	case err == nil:
		return value, nil
	case cached.Found:
		if ctx.Err() != context.Canceled {
			c.warn(ctx, "the refresh has failed; returning the cached value", key, err)
		}
		return cached.Value, nil
	}
	return nil, err
}

// awaitValueOrLease returns when the key has a value, or the caller has the lease to load one. A
// value that is due for a refresh comes with a lease or an error.
//
// Each round begins with a plain read. It serves a hit without a goroutine, and tells a slow loader
// from an unavailable cluster.
func (c *Client) awaitValueOrLease(
	ctx context.Context, key string, options LoadOptions,
) (Item, *fillLease, error) {
	deadline, isFailing := c.loadDeadline(ctx, options), false
	for {
		reading, cancel := context.WithDeadline(ctx, deadline)
		cached, err := c.Get(reading, key)
		cancel()
		if err != nil || cached.Found && (cached.TTL == 0 || cached.TTL > options.Refresh) {
			return cached, nil, err
		}
		filled, lease, err := c.requestLease(ctx, key, options, !cached.Found)
		switch {
		case filled.Found || lease != nil:
			return filled, lease, nil
		case cached.Found:
			return cached, nil, err
		}
		// The timeout counts from the first error, and so omits the wait for another's load.
		if err == nil || !isFailing {
			deadline = c.loadDeadline(ctx, options)
		}
		if isFailing = err != nil; !isFailing {
			continue
		}
		if !isTransient(err) || time.Until(deadline) < 2*leastAttempt || !sleep(ctx, leastAttempt) {
			return Item{}, nil, withCause(ctx, err)
		}
	}
}

// loadDeadline returns the time at which GetOrLoad takes the cluster for unavailable.
func (c *Client) loadDeadline(ctx context.Context, options LoadOptions) time.Time {
	if deadline, ok := ctx.Deadline(); ok && options.FailOpen {
		return time.Now().Add(min(time.Until(deadline)/2, c.timeout))
	}
	return c.deadline(ctx)
}
