package main

import (
	"context"
	"errors"
	"maps"
	"slices"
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
		}
		waiting := &loader{decided: make(chan struct{})}
		d.background[args[0]] = begin(0, func(ctx context.Context) ([]any, error) {
			value, err := client.GetOrLoad(ctx, args[1], options, waiting.load)
			return one(string(value), err)
		})
		d.background[args[0]].loader = waiting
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
