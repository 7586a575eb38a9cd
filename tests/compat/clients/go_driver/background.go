package main

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"larder.example/larder"
)

var errLoader = &larder.Error{Reason: "LOADER", Applied: larder.No, Message: "no value"}

// backgroundCall is a call that runs while the driver reads further commands.
type backgroundCall struct {
	cancel context.CancelFunc
	done   chan struct{}
	words  []any
	err    error
	loader *loader
}

// loader counts its runs, and waits for its outcome.
type loader struct {
	runs    atomic.Int64
	decided chan struct{}
	value   []byte
	err     error

	mutex   sync.Mutex
	queries []any
}

func (l *loader) decide(value []byte, err error) {
	l.value, l.err = value, err
	close(l.decided)
}

func (l *loader) load(ctx context.Context) ([]byte, error) {
	l.runs.Add(1)
	select {
	case <-l.decided:
		return l.value, l.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (l *loader) loadMany(ctx context.Context, keys []string) (map[string][]byte, error) {
	l.mutex.Lock()
	l.queries = append(l.queries, strings.Join(keys, ","))
	l.mutex.Unlock()
	value, err := l.load(ctx)
	rows := map[string][]byte{}
	for _, key := range keys {
		if !strings.HasSuffix(key, "none") {
			rows[key] = value
		}
	}
	return rows, err
}

func begin(deadline time.Duration, run func(context.Context) ([]any, error)) *backgroundCall {
	running, cancel := context.WithCancel(ctx)
	call := &backgroundCall{cancel: cancel, done: make(chan struct{})}
	go func() {
		defer close(call.done)
		if deadline > 0 {
			limited, cancel := context.WithTimeout(running, deadline)
			defer cancel()
			running = limited
		}
		call.words, call.err = run(running)
	}()
	return call
}

func (call *backgroundCall) result(wait time.Duration) ([]any, error) {
	select {
	case <-call.done:
	case <-time.After(wait):
	}
	select {
	case <-call.done:
	default:
		return one("pending", nil)
	}
	var failure *larder.Error
	if call.err != nil && !errors.As(call.err, &failure) {
		message := call.err.Error()
		return nil, &larder.Error{Reason: "ENDED", Applied: larder.Unknown, Message: message}
	}
	return call.words, call.err
}

func (d *driver) executeInBackground(command string, args []string) (words []any, err error) {
	client := d.client
	switch command {
	case "calls":
		for _, name := range slices.Sorted(maps.Keys(calls(ctx, client, ""))) {
			words = append(words, name)
		}
	case "begin":
		d.background[args[0]] = begin(millis(args[1]), func(ctx context.Context) ([]any, error) {
			return nil, calls(ctx, client, args[3])[args[2]]()
		})
	case "begin-load":
		options := larder.LoadOptions{
			Lease: millis(args[2]), Refresh: millis(args[3]), FailOpen: args[4] == "true",
			MaxWait: millis(args[5]),
		}
		waiting := &loader{decided: make(chan struct{})}
		d.background[args[0]] = begin(millis(args[6]), func(ctx context.Context) ([]any, error) {
			value, err := client.GetOrLoad(ctx, args[1], options, waiting.load)
			return one(string(value), err)
		})
		d.background[args[0]].loader = waiting
	case "begin-load-many":
		waiting, keys := &loader{decided: make(chan struct{})}, args[1:]
		d.background[args[0]] = begin(0, func(ctx context.Context) (words []any, err error) {
			values, err := client.GetOrLoadMany(ctx, keys, larder.LoadOptions{}, waiting.loadMany)
			for _, key := range keys {
				value, found := values[key]
				words = append(words, valueOf(larder.Item{Found: found, Value: value}))
			}
			return words, err
		})
		d.background[args[0]].loader = waiting
	case "loaded-keys":
		loader := d.background[args[0]].loader
		loader.mutex.Lock()
		defer loader.mutex.Unlock()
		return slices.Clone(loader.queries), nil
	case "loader-returns":
		d.background[args[0]].loader.decide([]byte(args[1]), nil)
	case "loader-fails":
		d.background[args[0]].loader.decide(nil, errLoader)
	case "loads":
		return one(d.background[args[0]].loader.runs.Load(), nil)
	case "cancel":
		d.background[args[0]].cancel()
	case "result":
		return d.background[args[0]].result(millis(args[1]))
	default:
		panic("unknown command " + command)
	}
	return words, nil
}
