package larder

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	pb "larder.example/larder/larderpb"
)

const (
	// renewals is how often a lease is renewed within its TTL.
	renewals = 3
	// lockWait limits one wait at a node, so that a waiter soon notices a silent node.
	lockWait = 2 * time.Second
)

// Lock is a distributed lock that this client holds. Its lease is renewed until Unlock.
//
// A paused process can lose a lock before it notices. So guard writes with [Lock.Held], or pass
// [Lock.Token] to the other system.
type Lock struct {
	client *Client
	name   string
	ttl    time.Duration
	token  uint64
	// lease ends when the lock is released, or may be lost.
	lease    context.Context
	endLease context.CancelFunc
}

// Lock waits for a lock until the context ends, and then fails with [ErrHeld]. Clients get the lock
// in the order of their calls. A waiter that gives up leaves the queue: before Lock returns, or
// as soon as its first request has a reply.
//
// If this client fails, the lock is free after the TTL: 1 s to 1 h.
func (c *Client) Lock(ctx context.Context, name string, ttl time.Duration) (*Lock, error) {
	return c.lock(ctx, name, ttl, true)
}

// TryLock is like [Client.Lock], but fails with [ErrHeld] at once if the lock is taken.
func (c *Client) TryLock(ctx context.Context, name string, ttl time.Duration) (*Lock, error) {
	return c.lock(ctx, name, ttl, false)
}

func (c *Client) lock(
	ctx context.Context, name string, ttl time.Duration, waits bool,
) (*Lock, error) {
	if err := checkDuration("the lock's TTL", ttl); err != nil {
		return nil, err
	}
	if err := ctx.Err(); err != nil {
		failure := invalid("the context has ended before the lock was requested")
		failure.cause = err
		return nil, failure
	}
	l := &Lock{client: c, name: name, ttl: ttl}
	expiry, err := l.acquire(ctx, waits)
	if err != nil {
		if l.token != 0 {
			// If this fails too, the place in the queue expires after the TTL.
			_ = l.release(context.WithoutCancel(ctx))
		}
		return nil, err
	}
	l.lease, l.endLease = context.WithCancel(context.Background())
	go l.renew(expiry)
	return l, nil
}

// acquire returns the time until which the lock is certainly held.
func (l *Lock) acquire(ctx context.Context, waits bool) (expiry time.Time, err error) {
	for {
		begun, held := time.Now(), false
		if l.token == 0 {
			held, err = l.enqueue(ctx, waits)
		} else {
			held, err = l.await(ctx)
		}
		// The lease began at some moment during the call, so it may be nearly over.
		if held && time.Since(begun) > l.ttl/renewals {
			begun = time.Now()
			err = l.keepAlive(ctx, l.client.deadline(ctx))
		}
		switch {
		case err == nil && held:
			return begun.Add(l.ttl), nil
		case l.token != 0 && ctx.Err() != nil:
			return expiry, l.waitEnded(ctx)
		case errors.Is(err, ErrNotHeld):
			l.token = 0
		case l.token != 0 && errors.Is(err, context.DeadlineExceeded):
			// The cluster is unavailable. The place in the queue may outlast that.
			sleep(ctx, leastAttempt)
		case err != nil:
			return expiry, err
		}
	}
}

// enqueue takes the lock or a place in its queue, exactly once. It does not wait, because a pending
// write holds up the session. The write outlives the context, because only its reply has the token
// that can leave the queue again.
func (l *Lock) enqueue(ctx context.Context, waits bool) (held bool, err error) {
	request := l.request(0)
	if waits {
		request.WaitMs = 1
	}
	var reply *pb.LockResponse
	c, lasting, replied := l.client, context.WithoutCancel(ctx), make(chan error)
	abandoned := make(chan struct{})
	go func() {
		var err error
		reply, err = write(lasting, c, c.calls.locks.Lock, request, &request.Session)
		select {
		case replied <- err:
		case <-abandoned:
			if err == nil {
				_ = (&Lock{client: c, name: l.name, token: reply.Token}).release(lasting)
			}
		}
	}()
	select {
	case err = <-replied:
		l.token = reply.GetToken()
		return reply.GetHeld(), err
	case <-ctx.Done():
		close(abandoned)
		return false, l.waitEnded(ctx)
	}
}

func (l *Lock) waitEnded(ctx context.Context) *Error {
	return &Error{
		Code: codes.FailedPrecondition, Reason: ErrHeld, Applied: No, cause: ctx.Err(),
		Message: fmt.Sprintf("the wait for the lock %q has ended: %v", l.name, ctx.Err()),
	}
}

// await waits in the queue for a while, which also renews the place.
func (l *Lock) await(ctx context.Context) (held bool, err error) {
	c, wait := l.client, min(l.ttl/renewals, lockWait)
	waiting := call{channel: c.waits, deadline: time.Now().Add(wait + c.timeout), wait: wait}
	reply, err := invoke(ctx, waiting, c.waits.locks.Lock, l.request(wait))
	return reply.GetHeld(), err
}

func (l *Lock) request(wait time.Duration) *pb.LockRequest {
	return &pb.LockRequest{
		Name: []byte(l.name), Keyspace: l.client.keyspace, Token: l.token,
		TtlMs: millis(l.ttl), WaitMs: millis(wait),
	}
}

func (l *Lock) keepAlive(ctx context.Context, deadline time.Time) error {
	c := l.client
	request := &pb.KeepAliveRequest{
		Name: []byte(l.name), Keyspace: c.keyspace, Token: l.token, TtlMs: millis(l.ttl),
	}
	renewal := call{channel: c.calls, deadline: deadline}
	_, err := invoke(ctx, renewal, c.calls.locks.KeepAlive, request)
	return err
}

// renew keeps the lock until it is released, or until its lease may have expired.
func (l *Lock) renew(expiry time.Time) {
	defer l.endLease()
	for sleep(l.lease, time.Until(expiry)-l.ttl+l.ttl/renewals) {
		begun := time.Now()
		switch err := l.keepAlive(l.lease, expiry); {
		case err == nil:
			expiry = begun.Add(l.ttl)
		case errors.Is(err, ErrNotHeld) || l.client.calls.isClosed() ||
			time.Until(expiry) < leastAttempt:
			return
		default:
			sleep(l.lease, leastAttempt)
		}
	}
}

func (l *Lock) release(ctx context.Context) error {
	c := l.client
	request := &pb.UnlockRequest{Name: []byte(l.name), Keyspace: c.keyspace, Token: l.token}
	_, err := write(ctx, c, c.calls.locks.Unlock, request, &request.Session)
	return err
}

// Token returns the fencing token, which is higher than those of all earlier holders.
func (l *Lock) Token() uint64 { return l.token }

// Lost returns a channel that is closed once the lock may be lost, and by Unlock.
func (l *Lock) Lost() <-chan struct{} { return l.lease.Done() }

// Held returns the condition that this lock is held, for a transaction in the same keyspace.
func (l *Lock) Held() Compare {
	test := &pb.Compare_LockToken{LockToken: l.token}
	return Compare{&pb.Compare{Key: []byte(l.name), Test: test}}
}

// Unlock releases the lock, or fails with [ErrNotHeld] if it was lost. It also works with a context
// that has ended, as is usual in a deferred call.
func (l *Lock) Unlock(ctx context.Context) error {
	l.endLease()
	if ctx.Err() != nil {
		ctx = context.WithoutCancel(ctx)
	}
	return l.release(ctx)
}
