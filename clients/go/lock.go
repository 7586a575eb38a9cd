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
// in the order of their calls. A waiter that gives up leaves the queue in the background.
//
// ErrHeld always rests on a node's reply. If the cluster is unavailable, Lock fails like any call:
// at the deadline of the context, or else after [Config.Timeout].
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
	waiting, finishWait := c.background.untilClose(ctx)
	defer finishWait()
	expiry, err := l.acquire(waiting, waits)
	if err != nil {
		if l.token != 0 {
			l.startRelease(ctx)
		}
		return nil, err
	}
	holding, finishHold := c.background.untilClose(context.WithoutCancel(ctx))
	l.lease, l.endLease = context.WithCancel(holding)
	go func() {
		defer finishHold()
		err := l.renew(expiry)
		l.endLease()
		if err != nil {
			c.warn(holding, "the lock is lost", name, err)
		}
	}()
	return l, nil
}

// acquire returns the time until which the lock is certainly held.
func (l *Lock) acquire(ctx context.Context, waits bool) (expiry time.Time, err error) {
	_, hasDeadline := ctx.Deadline()
	var lastQueued time.Time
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
		case err == nil:
			lastQueued = time.Now()
		case errors.Is(err, ErrNotHeld):
			l.token = 0
		case context.Cause(ctx) == errClosed:
			return expiry, interrupted(ctx, "the wait for the lock")
		case lastQueued.IsZero() || !isTransient(err) || ctx.Err() == nil && !hasDeadline:
			return expiry, err
		case ctx.Err() == nil:
			// The cluster is unavailable. The place in the queue may outlast that.
			sleep(ctx, leastAttempt)
		case time.Since(lastQueued) > lockWait+firstAttempt || l.client.calls.isDown():
			return expiry, err
		default:
			failure := interrupted(ctx, fmt.Sprintf("the wait for the lock %q", l.name))
			failure.Code, failure.Reason = codes.FailedPrecondition, ErrHeld
			return expiry, failure
		}
	}
}

// enqueue takes the lock or a place in its queue, exactly once. It does not wait, because a pending
// write holds up the session.
//
// Only the reply has the token that can leave the queue again. If the reply is missing, the
// background repeats the request in the session, and releases what it gets. So no error of enqueue
// has an unknown outcome.
func (l *Lock) enqueue(ctx context.Context, waits bool) (held bool, err error) {
	c, request := l.client, l.request(0)
	if waits {
		request.WaitMs = 1
	}
	send := func(ctx context.Context, deadline time.Time) (*pb.LockResponse, error) {
		return invoke(ctx, call{channel: c.calls, deadline: deadline}, c.calls.locks.Lock, request)
	}
	undo := func(ctx context.Context) {
		if reply, err := send(ctx, c.deadline(ctx)); err == nil {
			(&Lock{client: c, name: l.name, token: reply.Token}).startRelease(ctx)
		} else if isTransient(err) {
			c.warn(ctx, "the lock may stay taken until its TTL ends", l.name, err)
		}
	}
	deadline := c.deadline(ctx)
	sessions := c.sessions.of(ctx, deadline, c.keyspaceName(), []string{l.name})
	err = sessions.run(ctx, deadline, func(number *pb.Session) (resend, error) {
		request.Session = number
		reply, err := send(ctx, deadline)
		l.token, held = reply.GetToken(), reply.GetHeld()
		var failure *Error
		if errors.As(err, &failure) && failure.wasSent && failure.isTransient() {
			return c.background.start(ctx, undo), err
		}
		return nil, err
	})
	return held, err
}

// await waits in the queue for a while, which also renews the place.
func (l *Lock) await(ctx context.Context) (held bool, err error) {
	c, wait := l.client, min(l.ttl/renewals, lockWait)
	channel, release := c.waits.acquire()
	defer release()
	waiting := call{channel: channel, deadline: time.Now().Add(wait + c.timeout), wait: wait}
	reply, err := invoke(ctx, waiting, channel.locks.Lock, l.request(wait))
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

// renew keeps the lock until it is released. It returns an error once the lease may have expired.
func (l *Lock) renew(expiry time.Time) error {
	for sleep(l.lease, time.Until(expiry)-l.ttl+l.ttl/renewals) {
		begun := time.Now()
		switch err := l.keepAlive(l.lease, expiry); {
		case err == nil:
			expiry = begun.Add(l.ttl)
		case l.lease.Err() != nil:
		case errors.Is(err, ErrNotHeld) || time.Until(expiry) < leastAttempt:
			return err
		default:
			sleep(l.lease, leastAttempt)
		}
	}
	if context.Cause(l.lease) == errClosed {
		return errClosed
	}
	return nil
}

// startRelease frees the lock or the place in its queue, also after the end of the context.
func (l *Lock) startRelease(ctx context.Context) <-chan error {
	c, result := l.client, make(chan error, 1)
	request := &pb.UnlockRequest{Name: []byte(l.name), Keyspace: c.keyspace, Token: l.token}
	c.background.start(ctx, func(ctx context.Context) {
		_, err := write(ctx, c, c.calls.locks.Unlock, request, &request.Session)
		if err != nil && !errors.Is(err, ErrNotHeld) {
			c.warn(ctx, "the lock may stay taken until its TTL ends", l.name, err)
		}
		result <- err
	})
	return result
}

// Token returns the fencing token, which is higher than those of all earlier holders.
func (l *Lock) Token() uint64 { return l.token }

// Lost returns a channel that is closed once the lock may be lost, by Unlock, and by
// [Client.Close].
func (l *Lock) Lost() <-chan struct{} { return l.lease.Done() }

// Held returns the condition that this lock is held, for a transaction in the same keyspace.
func (l *Lock) Held() Compare {
	test := &pb.Compare_LockToken{LockToken: l.token}
	return Compare{&pb.Compare{Key: []byte(l.name), Test: test}, l.client.keyspaceName()}
}

// Unlock releases the lock, or fails with [ErrNotHeld] if it was lost. If the context ends first,
// the release continues in the background.
//
// A deferred call often has a context that has ended already. Unlock then only starts the release,
// and fails only if [Lock.Lost] was closed.
func (l *Lock) Unlock(ctx context.Context) error {
	wasLost, hadEnded := l.lease.Err() != nil, ctx.Err() != nil
	l.endLease()
	released := l.startRelease(ctx)
	switch {
	case hadEnded && wasLost:
		return &Error{
			Code: codes.FailedPrecondition, Reason: ErrNotHeld, Applied: No,
			Message: fmt.Sprintf("the lock %q was lost or released before", l.name),
		}
	case hadEnded:
		return nil
	}
	ctx, cancel := context.WithDeadline(ctx, l.client.deadline(ctx))
	defer cancel()
	select {
	case err := <-released:
		return err
	case <-ctx.Done():
		return &Error{
			Code: codes.Unknown, Reason: ErrOutcomeUnknown, Applied: Unknown, cause: ctx.Err(),
			Message: fmt.Sprintf("the release of the lock %q continues in the background: %v",
				l.name, ctx.Err()),
		}
	}
}
