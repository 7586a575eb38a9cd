package larder_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"larder.example/larder"
)

// waitsAtNode returns a hook, and a channel that closes when a Lock waits in its queue.
func waitsAtNode() (hook, <-chan struct{}) {
	var requests atomic.Int64
	queued := make(chan struct{})
	signal := sync.OnceFunc(func() { close(queued) })
	return func(_ context.Context, method string) error {
		if method == "Lock" && requests.Add(1) > 1 {
			signal()
		}
		return nil
	}, queued
}

func awaitFreeLock(t *testing.T, client *larder.Client) {
	t.Helper()
	eventually(t, "a free lock", func() bool {
		return errorOf(client.TryLock(t.Context(), t.Name(), time.Hour)) == nil
	})
}

func TestACancelledWaiterDoesNotWaitForItsUnlock(t *testing.T) {
	t.Parallel()
	rival := connect(t, larder.Config{})
	held := must(rival.Lock(t.Context(), t.Name(), time.Hour))
	count, queued := waitsAtNode()
	returned := make(chan struct{})
	front := newFront(t, func(ctx context.Context, method string) error {
		if method == "Unlock" {
			<-returned
		}
		return count(ctx, method)
	}, nil)
	client := connectWithTimeout(t, larder.Config{Endpoints: front.endpoint, Timeout: time.Hour})
	ctx, cancel := context.WithCancel(t.Context())
	result := async(func() error { return errorOf(client.Lock(ctx, t.Name(), time.Hour)) })
	receive(t, "the waiter", queued)
	cancel()
	refused(t, receive(t, "Lock to return", result), context.Canceled)
	close(returned)
	equal(t, held.Unlock(t.Context()), nil)
	awaitFreeLock(t, rival)
}

func TestADeferredUnlockReturnsAtOnce(t *testing.T) {
	t.Parallel()
	returned := make(chan struct{})
	front := newFront(t, func(_ context.Context, method string) error {
		if method == "Unlock" {
			<-returned
		}
		return nil
	}, nil)
	client := connectWithTimeout(t, larder.Config{Endpoints: front.endpoint, Timeout: time.Hour})
	ctx, cancel := context.WithCancel(t.Context())
	lock := must(client.Lock(ctx, t.Name(), time.Hour))
	cancel()
	unlock := func() error { return lock.Unlock(ctx) }
	equal(t, receive(t, "Unlock to return", async(unlock)), nil)
	close(returned)
	awaitFreeLock(t, client)
	refused(t, unlock(), larder.ErrNotHeld)
}

func TestTheTimeoutEndsAWaitForALockInADeadCluster(t *testing.T) {
	t.Parallel()
	must(connect(t, larder.Config{}).Lock(t.Context(), t.Name(), time.Hour))
	count, queued := waitsAtNode()
	dead := newLink(t, newFront(t, count, nil).endpoint)
	config := larder.Config{Endpoints: dead.endpoint, Timeout: 3 * time.Second}
	client := connectWithTimeout(t, config)
	result := async(func() error { return errorOf(client.Lock(t.Context(), t.Name(), time.Hour)) })
	go func() {
		<-queued
		dead.isPaused.Store(true)
	}()
	err := receive(t, "Lock to return", result)
	refused(t, err, context.DeadlineExceeded)
	equal(t, errors.Is(err, larder.ErrHeld), false)
}

// The client releases such a lock in the background, so the caller has nothing to find out.
func TestALockHasNoUnknownOutcome(t *testing.T) {
	t.Parallel()
	front := newFront(t, func(context.Context, string) error {
		return nodeError(codes.Unknown, "OUTCOME_UNKNOWN")
	}, nil)
	client := connect(t, larder.Config{Endpoints: front.endpoint})
	_, err := client.TryLock(within(t, time.Second), t.Name(), time.Hour)
	refused(t, err, larder.ErrUnreachable)
}

func TestCloseTellsTheHolderAndKeepsTheLock(t *testing.T) {
	t.Parallel()
	client, rival := connect(t, larder.Config{}), connect(t, larder.Config{})
	lock := must(client.Lock(t.Context(), t.Name(), time.Hour))
	_ = client.Close()
	receive(t, "Lost to close", lock.Lost())
	refused(t, errorOf(rival.TryLock(t.Context(), t.Name(), time.Hour)), larder.ErrHeld)
}

func TestCloseTakesAWaiterOutOfTheQueue(t *testing.T) {
	t.Parallel()
	var unlocks atomic.Int64
	must(connect(t, larder.Config{}).Lock(t.Context(), t.Name(), time.Hour))
	// Close waits only 2 s for the Unlock, which a busy host can miss.
	for range 5 {
		count, queued := waitsAtNode()
		front := newFront(t, count, func(_ context.Context, method string) error {
			if method == "Unlock" {
				unlocks.Add(1)
			}
			return nil
		})
		client := connect(t, larder.Config{Endpoints: front.endpoint})
		result := async(func() error {
			return errorOf(client.Lock(t.Context(), t.Name(), time.Hour))
		})
		receive(t, "the waiter", queued)
		_ = client.Close()
		refused(t, receive(t, "Lock to return", result), larder.ErrUnreachable)
		if unlocks.Load() > 0 {
			return
		}
	}
	t.Error("the waiter has kept its place")
}

func TestALockGuardsOnlyItsOwnKeyspace(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t, larder.Config{})
	guarded := larder.Txn{
		If:   []larder.Compare{must(client.Lock(ctx, t.Name(), time.Hour)).Held()},
		Then: []larder.Op{larder.Set(t.Name(), nil)},
	}
	refused(t, errorOf(client.Keyspace("3").Txn(ctx, guarded)), larder.ErrInvalid)
	equal(t, must(client.Keyspace("default").Txn(ctx, guarded)).Succeeded, true)
}
