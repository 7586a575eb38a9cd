package larder

import (
	"bytes"
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"

	pb "larder.example/larder/larderpb"
)

// maxLeases bounds the renewals, so that a loader that hangs does not block its key for good.
const maxLeases = 10

// fillLease is the right to load a key. A write or a deletion of the key ends it.
type fillLease struct {
	client  *Client
	key     string
	token   uint64
	options LoadOptions
	begun   time.Time
}

// fill calls load, and then stores its value or ends the lease, also after a panic.
func (l *fillLease) fill(
	ctx context.Context, load func(context.Context) ([]byte, error),
) ([]byte, error) {
	c := l.client
	renewing, stopRenewing := context.WithCancel(context.WithoutCancel(ctx))
	go l.renew(renewing)
	cancelEnd := c.background.atClose(ctx, l.end)
	settle := l.end
	defer func() {
		settled := c.background.start(ctx, func(ctx context.Context) {
			defer stopRenewing()
			settle(ctx)
		})
		cancelEnd()
		// The caller has its result, and needs time to use it.
		await(ctx, settled, min(time.Until(c.deadline(ctx)), c.timeout)/2)
	}()
	if err := loadWaitEnded(ctx); err != nil {
		return nil, err
	}
	value, err := load(ctx)
	if err == nil {
		// The caller may change the value before the write is sent.
		stored := bytes.Clone(value)
		settle = func(ctx context.Context) { l.store(ctx, stored) }
	}
	return value, err
}

func (l *fillLease) renew(ctx context.Context) {
	lease := l.options.Lease
	request := l.request()
	request.Action = &pb.KeepFillRequest_LeaseMs{LeaseMs: millis(lease)}
	for sleep(ctx, lease/renewals) && time.Since(l.begun) < maxLeases*lease {
		deadline := time.Now().Add(max(lease-lease/renewals, leastSilence))
		if err := l.send(ctx, deadline, request); err != nil && !isTransient(err) {
			l.client.log().DebugContext(ctx, "larder: the fill lease is no longer renewed",
				"keyspace", l.client.keyspaceName(), "key", l.key, "error", err)
			return
		}
	}
}

func (l *fillLease) store(ctx context.Context, value []byte) {
	c, options := l.client, []SetOption{fillToken(l.token)}
	if l.options.TTL != 0 {
		options = append(options, TTL(l.options.TTL))
	}
	switch _, err := c.Set(ctx, l.key, value, options...); {
	case errors.Is(err, ErrNotHeld):
		c.log().InfoContext(ctx, "larder: the loaded value is not stored, because the key has "+
			"changed or the fill lease has expired", "keyspace", c.keyspaceName(), "key", l.key)
	case err != nil:
		c.warn(ctx, "the loaded value is not stored", l.key, err)
		// The write may have used all of its time.
		<-c.background.start(ctx, l.end)
	}
}

// end lets the next caller load at once.
func (l *fillLease) end(ctx context.Context) {
	c, request := l.client, l.request()
	request.Action = &pb.KeepFillRequest_End{End: true}
	err := l.send(ctx, c.deadline(ctx), request)
	var failure *Error
	if errors.As(err, &failure) && failure.Code == codes.Unimplemented {
		// On a cluster without KeepFill, a delete ends the lease, whichever client has it.
		if err = nil; time.Since(l.begun) < l.options.Lease {
			_, err = c.Txn(ctx, Txn{If: []Compare{Absent(l.key)}, Then: []Op{Delete(l.key)}})
		}
	}
	if err != nil && !errors.Is(err, ErrNotHeld) {
		c.warn(ctx, "cannot end the fill lease, so it lasts until it expires", l.key, err)
	}
}

func (l *fillLease) request() *pb.KeepFillRequest {
	return &pb.KeepFillRequest{Key: []byte(l.key), Keyspace: l.client.keyspace, FillToken: l.token}
}

func (l *fillLease) send(
	ctx context.Context, deadline time.Time, request *pb.KeepFillRequest,
) error {
	calls := l.client.calls
	_, err := invoke(ctx, call{channel: calls, deadline: deadline}, calls.cache.KeepFill, request)
	return err
}
