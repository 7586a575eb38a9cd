package larder_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"larder.example/larder"
)

func numbered(prefix string, count int) (keys []string) {
	for number := range count {
		keys = append(keys, fmt.Sprint(prefix, number))
	}
	return keys
}

func TestLoadingManyKeysTakesFewCalls(t *testing.T) {
	t.Parallel()
	var sets atomic.Uint64
	front := newFront(t, func(_ context.Context, method string) error {
		if method == "Set" {
			sets.Add(1)
		}
		return nil
	}, nil)
	client, keys := connect(t, larder.Config{Endpoints: front.endpoint}), numbered(t.Name(), 600)
	load := func(_ context.Context, missing []string) (map[string][]byte, error) {
		rows := map[string][]byte{}
		for _, key := range missing {
			rows[key] = []byte(key)
		}
		return rows, nil
	}
	equal(t, len(must(client.GetOrLoadMany(t.Context(), keys, longLease, load))), len(keys))
	queries := client.Stats().Loads
	equal(t, sets.Load() <= queries, true)
	for key, value := range must(client.GetOrLoadMany(t.Context(), keys, longLease, load)) {
		equal(t, string(value), key)
	}
	equal(t, client.Stats().Loads, queries)
}

// With 128 requests at a time, the leases take longer than a third of their duration.
func TestLoadingManyKeysBeginsBeforeTheirLeasesExpire(t *testing.T) {
	t.Parallel()
	front := newFront(t, func(ctx context.Context, _ string) error {
		if asksForLease(ctx) {
			time.Sleep(50 * time.Millisecond)
		}
		return nil
	}, nil)
	client, keys := connect(t, larder.Config{Endpoints: front.endpoint}), numbered(t.Name(), 600)
	load := func(_ context.Context, missing []string) (map[string][]byte, error) {
		equal(t, len(missing) < len(keys), true)
		return nil, errDatabase
	}
	options := larder.LoadOptions{Lease: 120 * time.Millisecond}
	equal(t, errorOf(client.GetOrLoadMany(t.Context(), keys, options, load)), errDatabase)
}
