package main

import (
	"context"
	"errors"
	"time"

	"larder.example/larder"
)

func errorOf[T any](_ T, err error) error { return err }

// calls returns the table of calls, for the keys with this prefix.
func calls(ctx context.Context, c *larder.Client, prefix string) map[string]func() error {
	value, counter := prefix+"value", prefix+"counter"
	unlock := func(lock *larder.Lock, err error) error {
		if err != nil {
			return err
		}
		return lock.Unlock(ctx)
	}
	load := func(key string, refresh time.Duration, err error) error {
		options := larder.LoadOptions{Lease: time.Hour, Refresh: refresh}
		return errorOf(c.GetOrLoad(ctx, prefix+key, options,
			func(context.Context) ([]byte, error) { return []byte("loaded"), err }))
	}
	do := func(op larder.Op) func() error {
		return func() error { return errorOf(c.Do(ctx, op)) }
	}
	list, hour := larder.ListKey(prefix+"list"), larder.TTL(time.Hour)
	local := c.WithReadOptions(larder.ReadOptions{Consistency: larder.Local})
	return map[string]func() error{
		"get":           func() error { return errorOf(c.Get(ctx, value)) },
		"set":           func() error { return errorOf(c.Set(ctx, value, []byte("2"))) },
		"delete":        func() error { return errorOf(c.Delete(ctx, value)) },
		"increment":     func() error { return errorOf(c.Increment(ctx, counter, 1)) },
		"delete_prefix": func() error { return c.DeletePrefix(ctx, value) },
		"get:local":     func() error { return errorOf(local.Get(ctx, value)) },
		"touch":         func() error { return errorOf(c.Touch(ctx, value, hour)) },
		"get_and_touch": func() error { return errorOf(c.GetAndTouch(ctx, value, hour)) },

		"do:append":    do(list.Append([]byte("d"))),
		"do:take":      do(list.TakeFirst(1)),
		"do:take_into": do(list.TakeInto(list + "2")),
		"do:range":     do(list.Range(0, -1)),
		"do:add_score": do(larder.SortedSetKey(prefix+"scores").AddScore([]byte("a"), 1)),
		"do:set_field": do(larder.HashKey(prefix + "hash").Set(map[string][]byte{"b": {'2'}})),

		"batch": func() error {
			results := c.Batch(ctx, larder.Increment(counter, 1), larder.Delete(value))
			return errors.Join(results[0].Err, results[1].Err)
		},
		"txn": func() error {
			return errorOf(c.Txn(ctx, larder.Txn{Then: []larder.Op{larder.Increment(counter, 1)}}))
		},
		"scan": func() error {
			for _, err := range c.Scan(ctx, larder.ScanOptions{Prefix: value}) {
				if err != nil {
					return err
				}
			}
			return nil
		},
		"watch": func() error {
			watching, cancel := context.WithCancel(ctx)
			defer cancel()
			return errorOf(c.Watch(watching, larder.WatchOptions{Prefix: prefix}))
		},
		"lock":     func() error { return unlock(c.Lock(ctx, prefix+"lock", time.Hour)) },
		"lock:try": func() error { return unlock(c.TryLock(ctx, prefix+"lock", time.Hour)) },

		"near_cache": func() error {
			near, err := c.NearCache(ctx, larder.NearOptions{Prefix: value})
			if err != nil {
				return err
			}
			defer near.Close()
			return errorOf(near.Get(ctx, value))
		},
		"get_or_load_many": func() error {
			keys := []string{prefix + "missing", value}
			return errorOf(c.GetOrLoadMany(ctx, keys, larder.LoadOptions{Lease: time.Hour},
				func(context.Context, []string) (map[string][]byte, error) {
					return map[string][]byte{keys[0]: []byte("loaded")}, nil
				}))
		},

		"get_or_load":         func() error { return load("missing", 0, nil) },
		"get_or_load:failing": func() error { return load("missing", 0, errLoader) },
		"get_or_load:refresh": func() error { return load("stale", time.Hour, nil) },
	}
}
