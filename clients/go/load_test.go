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

var (
	// A test cannot wait out this lease. But it ends if a busy node loses the reply with its token.
	longLease   = larder.LoadOptions{Lease: patience * 3 / 2}
	errDatabase = errors.New("the database has failed")
)

type loader = func(context.Context) ([]byte, error)

func returns(value string) loader {
	return func(context.Context) ([]byte, error) { return []byte(value), nil }
}

func fails(context.Context) ([]byte, error) { return nil, errDatabase }

// awaitFreeLease fails if the test's key has a value or a lease.
func awaitFreeLease(t *testing.T, client *larder.Client) {
	t.Helper()
	options := larder.LoadOptions{Lease: time.Second}
	value, err := client.GetOrLoad(within(t, patience), t.Name(), options, returns("next"))
	equal(t, []any{string(value), err}, []any{"next", nil})
}

// holdLease returns once a loader runs, and the function that lets it return "first".
func holdLease(t *testing.T, options larder.LoadOptions) (finish func()) {
	client, loads, released := connect(t, larder.Config{}), make(chan bool, 1), make(chan bool)
	result := async(func() error {
		return errorOf(client.GetOrLoad(t.Context(), t.Name(), options,
			func(context.Context) ([]byte, error) {
				loads <- true
				<-released
				return []byte("first"), nil
			}))
	})
	select {
	case <-loads:
	case err := <-result:
		t.Fatalf("the loader has not run: %v", err)
	}
	return func() {
		close(released)
		equal(t, receive(t, "the first caller", result), nil)
	}
}

func TestAnInvalidatedLoadIsReturnedButNotStored(t *testing.T) {
	t.Parallel()
	ctx, client, loads := t.Context(), connect(t, larder.Config{}), 0
	value, err := client.GetOrLoad(ctx, t.Name(), longLease, func(context.Context) ([]byte, error) {
		if loads++; loads > 1 {
			return nil, errors.New("a second load")
		}
		return []byte("loaded"), errorOf(client.Delete(ctx, t.Name()))
	})
	equal(t, []any{string(value), err}, []any{"loaded", nil})
	awaitFreeLease(t, client)
}

func TestAValueThatCannotBeStoredIsReturned(t *testing.T) {
	t.Parallel()
	front := newFront(t, func(_ context.Context, method string) error {
		if method == "Set" {
			return nodeError(codes.ResourceExhausted, "NO_ROOM")
		}
		return nil
	}, nil)
	client := connect(t, larder.Config{Endpoints: front.endpoint})
	value, err := client.GetOrLoad(t.Context(), t.Name(), longLease, returns("loaded"))
	equal(t, []any{string(value), err}, []any{"loaded", nil})
	awaitFreeLease(t, connect(t, larder.Config{}))
}

func TestAFailedRefreshReturnsTheCachedValue(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t, larder.Config{})
	must(client.Set(ctx, t.Name(), []byte("cached"), larder.TTL(time.Hour)))
	refresh := larder.LoadOptions{Lease: time.Hour, Refresh: 2 * time.Hour}
	value, err := client.GetOrLoad(ctx, t.Name(), refresh, fails)
	equal(t, []any{string(value), err}, []any{"cached", nil})
	eventually(t, "the next refresh", func() bool {
		return string(must(client.GetOrLoad(ctx, t.Name(), refresh, returns("new")))) == "new"
	})
}

func TestAPanicEndsTheLease(t *testing.T) {
	t.Parallel()
	client := connect(t, larder.Config{})
	func() {
		defer func() { equal(t, recover(), "in the loader") }()
		_, _ = client.GetOrLoad(t.Context(), t.Name(), longLease,
			func(context.Context) ([]byte, error) { panic("in the loader") })
	}()
	awaitFreeLease(t, client)
}

func TestAPanicFailsTheCallersThatShareItsLoad(t *testing.T) {
	t.Parallel()
	const count = 8
	client := connect(t, larder.Config{})
	load := func(context.Context) ([]byte, error) {
		eventually(t, "all callers", func() bool { return client.Stats().Misses == count })
		panic("in the loader")
	}
	var callers sync.WaitGroup
	for range count {
		callers.Go(func() {
			defer func() { _ = recover() }()
			_, err := client.GetOrLoad(t.Context(), t.Name(), longLease, load)
			refused(t, err, larder.ErrLoadAborted)
		})
	}
	callers.Wait()
	stats := client.Stats()
	equal(t, []any{stats.Loads < count, stats.LoadErrors}, []any{true, stats.Loads})
}

func TestASlowLoaderKeepsItsLease(t *testing.T) {
	t.Parallel()
	var renewals atomic.Int64
	front := newFront(t, nil, func(_ context.Context, method string) error {
		if method == "KeepFill" {
			renewals.Add(1)
		}
		return nil
	})
	client, options := connect(t, larder.Config{Endpoints: front.endpoint}), longLease
	slow := func(context.Context) ([]byte, error) {
		end := time.Now().Add(3 * options.Lease)
		isOver := func() bool { return renewals.Load() > 3 || time.Now().After(end) }
		eventually(t, "the end of the first lease", isOver)
		return []byte("slow"), nil
	}
	// A busy host can miss a renewal, so each further try has a longer lease.
	for options.Lease = time.Second; options.Lease < patience/3; options.Lease *= 4 {
		renewals.Store(0)
		must(client.GetOrLoad(t.Context(), t.Name(), options, slow))
		if must(client.Get(t.Context(), t.Name())).Found {
			return
		}
	}
	t.Error("the value was not stored")
}

func TestALoaderThatHangsLosesItsLease(t *testing.T) {
	t.Parallel()
	defer holdLease(t, larder.LoadOptions{Lease: 300 * time.Millisecond})()
	awaitFreeLease(t, connect(t, larder.Config{}))
}

func TestALeaseWhoseReplyIsInTransitEnds(t *testing.T) {
	t.Parallel()
	direct := connect(t, larder.Config{})
	ctx, cancel := context.WithCancel(t.Context())
	returned := make(chan struct{})
	front := newFront(t, nil, func(rpc context.Context, _ string) error {
		if asksForLease(rpc) {
			cancel()
			<-returned
		}
		return nil
	})
	client := connect(t, larder.Config{Endpoints: front.endpoint})
	refused(t, errorOf(client.GetOrLoad(ctx, t.Name(), longLease, fails)), context.Canceled)
	close(returned)
	awaitFreeLease(t, direct)
}

func TestCallersThatGiveUpShareOneWaitAtTheNode(t *testing.T) {
	t.Parallel()
	defer holdLease(t, longLease)()
	var waits atomic.Int64
	front := newFront(t, func(ctx context.Context, _ string) error {
		if asksForLease(ctx) {
			waits.Add(1)
		}
		return nil
	}, nil)
	client, begun := connect(t, larder.Config{Endpoints: front.endpoint}), time.Now()
	var callers sync.WaitGroup
	for range 100 {
		callers.Go(func() {
			_, err := client.GetOrLoad(within(t, time.Second), t.Name(), longLease, fails)
			refused(t, err, context.DeadlineExceeded)
		})
	}
	callers.Wait()
	// One request serves the callers of half a second.
	if limit := 2 + int64(time.Since(begun)/(500*time.Millisecond)); waits.Load() > limit {
		t.Errorf("%d requests have waited at the node", waits.Load())
	}
}

func TestTheTimeoutEndsAWaitForALoadInADeadCluster(t *testing.T) {
	t.Parallel()
	defer holdLease(t, longLease)()
	var dead atomic.Pointer[link]
	front := newFront(t, func(ctx context.Context, _ string) error {
		if asksForLease(ctx) {
			dead.Load().isPaused.Store(true)
		}
		return nil
	}, nil)
	dead.Store(newLink(t, front.endpoint))
	config := larder.Config{Endpoints: dead.Load().endpoint, Timeout: 3 * time.Second}
	client := connectWithTimeout(t, config)
	result := async(func() error {
		return errorOf(client.GetOrLoad(t.Context(), t.Name(), longLease, fails))
	})
	refused(t, receive(t, "GetOrLoad to return", result), context.DeadlineExceeded)
}

func TestAValueIsStoredAfterItsCallerHasGone(t *testing.T) {
	t.Parallel()
	client := connect(t, larder.Config{})
	ctx, cancel := context.WithCancel(t.Context())
	value, err := client.GetOrLoad(ctx, t.Name(), longLease, func(context.Context) ([]byte, error) {
		cancel()
		return []byte("late"), nil
	})
	equal(t, []any{string(value), err}, []any{"late", nil})
	clear(value)
	stored := must(client.GetOrLoad(within(t, patience), t.Name(), longLease, fails))
	equal(t, string(stored), "late")
}
