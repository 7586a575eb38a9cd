package larder_test

// These tests count calls and bytes, because a busy host distorts times.

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"larder.example/larder"
)

func TestShortDeadlinesLeaveAPausedNode(t *testing.T) {
	t.Parallel()
	paused := newLink(t, node(t))
	client := connect(t, larder.Config{Endpoints: paused.endpoint})
	must(client.Get(t.Context(), "key"))
	paused.isPaused.Store(true)
	// gRPC's keepalive would end the connection after 15 s, which is 140 calls.
	calls := 0
	eventually(t, "another connection", func() bool {
		calls++
		_, _ = client.Get(within(t, 100*time.Millisecond), "key")
		return paused.connections.Load() > 1
	})
	if calls > 80 {
		t.Errorf("the client has sent %d calls to the paused node", calls)
	}
}

func TestShortDeadlinesLeaveAnUnreadyNodeBehindOneAddress(t *testing.T) {
	t.Parallel()
	cutOff := newFront(t, nil, nil)
	balancer := newLink(t, cutOff.endpoint)
	client := connect(t, larder.Config{Endpoints: balancer.endpoint})
	must(client.Get(t.Context(), "key"))
	balancer.target.Store(node(t))
	cutOff.setUnready()
	eventually(t, "a read at another node", func() bool {
		_, err := client.Get(within(t, 500*time.Millisecond), "key")
		return err == nil && balancer.connections.Load() > 1
	})
}

// The value needs longer than the limit of an attempt, so each retry would begin again.
func TestASlowTransferIsNotRepeated(t *testing.T) {
	t.Parallel()
	const size, transfer = 1 << 20, 5 * time.Second
	value := bytes.Repeat([]byte("01234567"), size/8)
	for _, method := range []string{"Get", "Set"} {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			ctx, key, slow := t.Context(), t.Name(), newLink(t, node(t))
			must(connect(t, larder.Config{}).Set(ctx, key, value))
			client := connect(t, larder.Config{Endpoints: slow.endpoint})
			must(client.Delete(ctx, key+" opens the session"))
			slow.perByte.Store(int64(transfer / size))
			// A busy host can cause a retry. Wrong behaviour causes one every time.
			for range 3 {
				before := slow.bytes.Load()
				if method == "Get" {
					equal(t, bytes.Equal(must(client.Get(ctx, key)).Value, value), true)
				} else {
					must(client.Set(ctx, key, value))
				}
				if slow.bytes.Load()-before < size*11/10 {
					return
				}
			}
			t.Error("the value was sent more than once")
		})
	}
}

func TestALargeWriteLeavesAPausedNode(t *testing.T) {
	t.Parallel()
	paused, other := newLink(t, node(t)), newLink(t, node(t))
	client := connect(t, larder.Config{Endpoints: paused.endpoint + "," + other.endpoint})
	eventually(t, "calls at both nodes", func() bool {
		must(client.Set(t.Context(), t.Name(), make([]byte, 10_000)))
		return min(paused.bytes.Load(), other.bytes.Load()) > 10_000
	})
	paused.isPaused.Store(true)
	for range 2 {
		must(client.Set(t.Context(), t.Name(), make([]byte, 1<<20)))
	}
}

// A watch leaves a node after 4 s without a response. If a response in transit counted as silence,
// the watch would request the value again and again.
func TestWatchReceivesALargeValueOverASlowLink(t *testing.T) {
	t.Parallel()
	const size, transfer = 1 << 20, 6 * time.Second
	direct, key, slow := connect(t, larder.Config{}), t.Name(), newLink(t, node(t))
	slow.perByte.Store(int64(transfer / size))
	ctx, client := within(t, patience), connect(t, larder.Config{Endpoints: slow.endpoint})
	changes := must(client.Watch(ctx, larder.WatchOptions{Key: key}))
	value := bytes.Repeat([]byte("01234567"), size/8)
	must(direct.Set(ctx, key, value))
	change, err := first(changes)
	equal(t, []any{err, bytes.Equal(change.Value, value)}, []any{nil, true})
}

func TestAnUnreachableClusterIsNotAHeldLock(t *testing.T) {
	t.Parallel()
	client := connect(t, larder.Config{Endpoints: silentEndpoint(t)})
	for _, err := range []error{
		errorOf(client.TryLock(within(t, 300*time.Millisecond), "job", time.Hour)),
		errorOf(client.Lock(within(t, 300*time.Millisecond), "job", time.Hour)),
	} {
		refused(t, err, larder.ErrUnreachable)
		equal(t, errors.Is(err, larder.ErrHeld), false)
	}
}
