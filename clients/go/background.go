package larder

import (
	"context"
	"errors"
	"sync"
	"time"
)

// leastCleanup lets a clean-up outlast an election, however short the client's timeout is.
const leastCleanup = 10 * time.Second

// maxInFlight is the most requests that one call has in flight.
const maxInFlight = 128

var errClosed = errors.New("the client is closed")

// background tracks the work that outlives a call, such as the release of a lock, so that Close can
// wait for it. That work keeps the values of the call's context, and so its trace.
type background struct {
	timeout    time.Duration
	closing    context.Context
	beginClose context.CancelFunc

	mutex sync.Mutex
	tasks int
	idle  chan struct{} // closed by the last task
}

func newBackground(timeout time.Duration) *background {
	b := &background{timeout: max(timeout, leastCleanup), idle: make(chan struct{})}
	b.closing, b.beginClose = context.WithCancel(context.Background())
	close(b.idle)
	return b
}

func (b *background) addTasks(delta int) {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	if b.tasks == 0 {
		b.idle = make(chan struct{})
	}
	if b.tasks += delta; b.tasks == 0 {
		close(b.idle)
	}
}

// start runs a task that the end of ctx does not interrupt. The result closes after the task.
func (b *background) start(ctx context.Context, task func(context.Context)) <-chan struct{} {
	timeout := b.timeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = max(timeout, time.Until(deadline))
	}
	done := make(chan struct{})
	b.addTasks(1)
	go func() {
		defer b.addTasks(-1)
		defer close(done)
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
		defer cancel()
		task(ctx)
	}()
	return done
}

// startAll is like start, for a window of tasks at a time. Each task has a timeout of its own.
func (b *background) startAll(ctx context.Context, tasks []func(context.Context)) <-chan struct{} {
	if len(tasks) == 1 {
		return b.start(ctx, tasks[0])
	}
	return b.start(ctx, func(context.Context) {
		var lanes sync.WaitGroup
		for lane := range min(len(tasks), maxInFlight) {
			lanes.Go(func() {
				for index := lane; index < len(tasks); index += maxInFlight {
					<-b.start(ctx, tasks[index])
				}
			})
		}
		lanes.Wait()
	})
}

// untilClose returns a context that Close ends too. Close then waits for the call of finish.
func (b *background) untilClose(ctx context.Context) (_ context.Context, finish func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	detach := context.AfterFunc(b.closing, func() { cancel(errClosed) })
	b.addTasks(1)
	return ctx, func() {
		detach()
		cancel(nil)
		b.addTasks(-1)
	}
}

// atClose starts a task if Close comes before the call of cancel.
func (b *background) atClose(ctx context.Context, task func(context.Context)) (cancel func()) {
	b.addTasks(1)
	detach := context.AfterFunc(b.closing, func() {
		b.start(ctx, task)
		b.addTasks(-1)
	})
	return func() {
		if detach() {
			b.addTasks(-1)
		}
	}
}

// close gives the tasks the time of one attempt to finish.
func (b *background) close() {
	b.beginClose()
	b.mutex.Lock()
	idle := b.idle
	b.mutex.Unlock()
	await(context.Background(), idle, firstAttempt)
}

// await returns false if the context ends or the timeout passes before done is closed.
func await(ctx context.Context, done <-chan struct{}, timeout time.Duration) bool {
	select {
	case <-done:
		return true
	case <-ctx.Done():
	case <-time.After(timeout):
	}
	return false
}
