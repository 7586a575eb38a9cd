package larder

import (
	"cmp"
	"context"
	"errors"
	"time"

	pb "larder.example/larder/larderpb"
)

// LoadOptions holds the settings of [Client.GetOrLoad].
type LoadOptions struct {
	// TTL is that of a loaded value. With 0, the value never expires.
	TTL time.Duration
	// Lease is how long a load may take before the next caller loads. The default is 10 s.
	Lease time.Duration
	// Refresh lets one caller load a value that expires within this time. No other caller waits.
	Refresh time.Duration
}

// GetOrLoad reads a key. If the key is missing, it calls load and stores the value.
//
// Among all clients, only one calls load at a time, and the others wait for its value (stampede
// protection). If the key is written or deleted during the load, the loaded value may be stale: it
// is discarded, and the key is read again. An error of load is returned unchanged.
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
	request := &pb.GetRequest{
		Key: []byte(key), Keyspace: c.keyspace,
		Fill: &pb.Fill{LeaseMs: millis(options.Lease), RefreshMs: millis(options.Refresh)},
	}
	for {
		// A waiter outlasts the lease of a loader that has failed.
		waiting := call{channel: c.waits, deadline: c.deadline(ctx).Add(options.Lease)}
		reply, err := invoke(ctx, waiting, c.waits.cache.Get, request)
		if err != nil {
			return nil, err
		}
		if reply.FillToken == 0 {
			item, err := itemOfGet(key, reply)
			return item.Value, err
		}
		value, isStale, err := c.fill(ctx, key, fillToken(reply.FillToken), options, load)
		if !isStale {
			return value, err
		}
	}
}

// fill loads a value, and stores it under the lease.
func (c *Client) fill(
	ctx context.Context, key string, token fillToken, options LoadOptions,
	load func(context.Context) ([]byte, error),
) (value []byte, isStale bool, err error) {
	begun, hasLease := time.Now(), true
	defer func() {
		if hasLease && time.Since(begun) < options.Lease {
			// A delete ends the lease, so the next caller loads at once.
			release := Txn{If: []Compare{Absent(key)}, Then: []Op{Delete(key)}}
			_, _ = c.Txn(context.WithoutCancel(ctx), release)
		}
	}()
	if value, err = load(ctx); err != nil {
		return nil, false, err
	}
	conditions := []SetOption{token}
	if options.TTL != 0 {
		conditions = append(conditions, TTL(options.TTL))
	}
	if _, err = c.Set(ctx, key, value, conditions...); err != nil && !errors.Is(err, ErrNotHeld) {
		return nil, false, err
	}
	hasLease = false
	// After an expired lease the value is fresh, only not stored. Another load would be as slow.
	return value, err != nil && time.Since(begun) < options.Lease, nil
}
