package larder

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"
)

// LoadOptions holds the settings of [Client.GetOrLoad].
type LoadOptions struct {
	// TTL is that of a loaded value. With 0, it is 30 days.
	TTL time.Duration
	// Lease is how long other callers wait for a loader whose process has died. The client renews
	// the lease until the loader has run for 10 leases. The default is 10 s.
	Lease time.Duration
	// Refresh lets one caller load a value that expires within this time. No other caller waits.
	Refresh time.Duration
	// FailOpen calls the loader also while the key's shard is down, and stores nothing. A call
	// waits until the shard has been away for 3 s, for [Config.Timeout], or for half of the
	// context's remaining time. A short deadline alone never makes it load.
	FailOpen bool
	// MaxWait limits the wait for other processes, including the nodes. Then the call fails, with
	// [ErrMaxWait] if it waits for another's load. Loads in this process do not count.
	MaxWait time.Duration
}

// LoadStats has the counts of [Client.GetOrLoad] and [Client.GetOrLoadMany].
type LoadStats struct {
	// Hits counts the keys that the first read has found, and Misses all others.
	Hits, Misses uint64
	// Loads counts the calls of loaders, and LoadErrors those that have failed or panicked.
	Loads, LoadErrors uint64
}

type loadCounters struct{ hits, misses, loads, loadErrors atomic.Uint64 }

// Stats returns the counts of this client, in all keyspaces.
func (c *Client) Stats() LoadStats {
	counts := &c.counters
	return LoadStats{
		counts.hits.Load(), counts.misses.Load(), counts.loads.Load(), counts.loadErrors.Load(),
	}
}

// GetOrLoad reads a key. If the key is missing, it calls load at most once, and stores the value.
//
// Among all clients, only one calls load at a time, and the others wait for its value (stampede
// protection). [Config.Timeout] counts neither load nor that wait. load runs in the caller's
// goroutine, and should return when its context ends. Its value or its error also goes to this
// client's other callers that asked before it began, unless it fails after its context has ended.
// If it panics, they get [ErrLoadAborted].
//
// A loaded value is returned even if it cannot be stored: for example if it is too large, or if the
// key was written or deleted during the load. An error of load is returned unchanged, except that a
// failed refresh returns the cached value. [Config.Logger] gets the errors that are not returned.
func (c *Client) GetOrLoad(
	ctx context.Context, key string, options LoadOptions,
	load func(context.Context) ([]byte, error),
) ([]byte, error) {
	loadOne := func(ctx context.Context, _ []string) (map[string][]byte, error) {
		value, err := load(ctx)
		return map[string][]byte{key: value}, err
	}
	values, err := c.getOrLoad(ctx, []string{key}, &fill{options: options, load: loadOne})
	return values[key], err
}

// GetOrLoadMany is like [Client.GetOrLoad], with one call of load for all keys that are missing.
//
// A key that load leaves out is neither stored nor returned. Keys that another caller loads are
// awaited afterwards. If that caller stores none, load is called again for them.
func (c *Client) GetOrLoadMany(
	ctx context.Context, keys []string, options LoadOptions,
	load func(ctx context.Context, missing []string) (map[string][]byte, error),
) (map[string][]byte, error) {
	keys = slices.Compact(slices.Sorted(slices.Values(keys)))
	return c.getOrLoad(ctx, keys, &fill{options: options, load: load, mayLack: true})
}

func (c *Client) getOrLoad(ctx context.Context, keys []string, f *fill) (map[string][]byte, error) {
	if err := cmp.Or(
		checkOptionalDuration("LoadOptions.TTL", f.options.TTL),
		checkOptionalDuration("LoadOptions.Lease", f.options.Lease),
		checkOptionalDuration("LoadOptions.Refresh", f.options.Refresh),
		checkOptionalDuration("LoadOptions.MaxWait", f.options.MaxWait),
	); err != nil {
		return nil, err
	}
	f.options.Lease = cmp.Or(f.options.Lease, 10*time.Second)
	f.Client, f.asked = c, time.Now()
	f.bound = f.asked.Add(cmp.Or(f.options.MaxWait, never))
	f.patience = time.Until(c.deadline(ctx))
	if _, ok := ctx.Deadline(); ok && f.options.FailOpen {
		f.patience = min(f.patience/2, c.timeout)
	}
	f.values, f.missing = map[string][]byte{}, map[string]bool{}
	return f.run(ctx, keys)
}
