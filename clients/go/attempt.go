package larder

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/stats"
)

// slowestUpload is the lowest bandwidth, in bytes per second, for which an attempt leaves time.
const slowestUpload = 16 << 10

var errNoReply = errors.New("no reply in time")

// attempt is the context of one RPC of a call.
//
// The node gets a deadline before the call's, and replies by then if it is alive. At that limit the
// attempt ends, unless a large request or response is still in transit. So Done may close after
// Deadline, but never after the deadline of the call.
type attempt struct {
	context.Context
	cancel       context.CancelCauseFunc
	call         call
	begun        time.Time
	nodeDeadline time.Time
	socket       atomic.Pointer[socket] // nil until the request is sent
	hasHeader    atomic.Bool            // whether the response has begun
}

type attemptKey struct{}

// try makes one attempt.
func (c call) try(ctx context.Context, limit time.Duration, send func(*attempt) error) *Error {
	a := &attempt{call: c, begun: time.Now()}
	a.Context, a.cancel = context.WithCancelCause(ctx)
	defer a.cancel(nil)
	upload := time.Duration(c.bytes/slowestUpload) * time.Second
	a.nodeDeadline = a.begun.Add(min(limit+upload, c.deadline.Sub(a.begun)))
	defer time.AfterFunc(limit, a.expire).Stop()
	err := send(a)
	if err == nil {
		return nil
	}

	socket := a.socket.Load()
	failure := classify(err, c.isWrite && socket != nil)
	failure.wasSent = socket != nil
	switch {
	case failure.fromNode:
	case failure.Code == codes.Unimplemented && socket != nil:
		failure.Message = wrongPort(socket.RemoteAddr(), failure.Message)
	case a.Err() != nil:
		a.blameConnection()
		if context.Cause(a) == errNoReply && failure.Code == codes.Canceled {
			failure.Code = codes.DeadlineExceeded
			failure.Message = strings.Replace(
				failure.Message, context.Canceled.Error(), errNoReply.Error(), 1)
		}
	}
	return failure
}

// Deadline becomes the header grpc-timeout.
func (a *attempt) Deadline() (time.Time, bool) { return a.nodeDeadline, true }

func (a *attempt) Value(key any) any {
	if key == (attemptKey{}) {
		return a
	}
	return a.Context.Value(key)
}

// expire ends an attempt that has reached its limit, as soon as it makes no progress.
func (a *attempt) expire() {
	left := func() time.Duration { return time.Until(a.call.deadline) }
	for left() > 0 && a.isInTransit() && sleep(a, min(left(), leastSilence)) {
	}
	if a.call.lingers && a.socket.Load() != nil && a.Err() == nil {
		a.blameConnection()
		sleep(a, left())
	}
	a.cancel(errNoReply)
}

func (a *attempt) isInTransit() bool {
	socket := a.socket.Load()
	switch {
	case socket == nil:
		return false
	case a.hasHeader.Load():
		return socket.silence() < firstAttempt
	case time.Until(a.nodeDeadline) <= 0:
		return false
	}
	// Buffers hide the progress of an upload, so a slow link is as silent as a paused node.
	ctx, cancel := context.WithTimeout(a.Context, min(time.Until(a.nodeDeadline), firstAttempt))
	defer cancel()
	return socket.silence() < leastSilence || a.call.channel.probe(ctx, socket)
}

func (a *attempt) blameConnection() {
	if socket := a.socket.Load(); socket != nil {
		a.call.channel.replaceIfSilent(socket, a.begun)
	} else {
		a.call.channel.replaceUnready()
	}
}

// attemptTracker is a gRPC stats handler that tells each attempt how far its RPC has come.
type attemptTracker struct{}

func (attemptTracker) HandleRPC(ctx context.Context, event stats.RPCStats) {
	switch event := event.(type) {
	case *stats.OutHeader:
		if a, ok := ctx.Value(attemptKey{}).(*attempt); ok {
			a.socket.Store(event.RemoteAddr.(socketAddress).socket)
		}
	case *stats.InHeader:
		if a, ok := ctx.Value(attemptKey{}).(*attempt); ok {
			a.hasHeader.Store(true)
		}
	}
}

func (attemptTracker) HandleConn(context.Context, stats.ConnStats) {}

func (attemptTracker) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return ctx
}

func (attemptTracker) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	return ctx
}
