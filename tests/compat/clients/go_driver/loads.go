package main

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"sync"
	"time"

	"larder.example/larder"
)

// executeLoad has the commands of the near cache, and those that count or time loads.
func (d *driver) executeLoad(command string, args []string) (words []any, err error) {
	switch command {
	case "stats":
		stats := d.client.Stats()
		return []any{stats.Hits, stats.Misses, stats.Loads, stats.LoadErrors}, nil
	case "misses":
		return d.misses(args[0], number(args[1]), args[2] == "by-hand")
	case "near":
		d.near, err = d.client.NearCache(ctx, larder.NearOptions{
			Prefix: args[0], Capacity: number(args[1]), MaxStaleness: millis(args[2]),
		})
		return nil, err
	case "near-get":
		item, err := d.near.Get(ctx, args[0])
		if !item.Found {
			return nil, err
		}
		return one(valueOf(item), err)
	case "near-stats":
		stats := d.near.Stats()
		return []any{stats.Hits, stats.Misses, stats.Bytes}, nil
	case "near-speed":
		for _, get := range []func(context.Context, string) (larder.Item, error){
			d.near.Get, d.client.Get,
		} {
			times := make([]int64, number(args[1]))
			for index := range times {
				begun := time.Now()
				err = errors.Join(err, errorOf(get(ctx, args[0])))
				times[index] = time.Since(begun).Nanoseconds()
			}
			slices.Sort(times)
			words = append(words, times[len(times)/2])
		}
		return words, err
	}
	return d.executeInBackground(command, args)
}

func (d *driver) misses(prefix string, count int, byHand bool) ([]any, error) {
	begun, failures, value := time.Now(), make([]error, count), []byte("loaded")
	load := func(context.Context) ([]byte, error) { return value, nil }
	var callers sync.WaitGroup
	for index := range count {
		callers.Go(func() {
			key := prefix + strconv.Itoa(index)
			if !byHand {
				_, failures[index] = d.client.GetOrLoad(ctx, key, larder.LoadOptions{}, load)
			} else if _, failures[index] = d.client.Get(ctx, key); failures[index] == nil {
				_, failures[index] = d.client.Set(ctx, key, value)
			}
		})
	}
	callers.Wait()
	return one(time.Since(begun).Milliseconds(), errors.Join(failures...))
}
