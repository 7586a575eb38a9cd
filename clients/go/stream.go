package larder

import (
	"context"
	"time"

	"google.golang.org/grpc"
)

// The bytes may be those of other calls, so the extensions of a timeout have a limit.
const (
	muchBytes     = 64 << 10
	maxExtensions = 16
)

// stream is a server stream that notices a silent node.
type stream[Response any] struct {
	channel   *channel
	responses grpc.ServerStreamingClient[Response]
	socket    *socket
	cancel    context.CancelFunc
}

// openStream retries until a node sends the first response. Only that response has a deadline.
func openStream[Request, Response any](
	ctx context.Context, c *Client, channels *pool,
	method cacheMethod[Request, grpc.ServerStreamingClient[Response]], request Request,
) (opened *stream[Response], first *Response, err error) {
	channel, release := channels.acquire()
	opening := call{channel: channel, deadline: c.deadline(ctx)}
	err = opening.retry(ctx, func(attempt *attempt) error {
		streamCtx, cancel := context.WithCancel(context.WithValue(ctx, attemptKey{}, attempt))
		detach := context.AfterFunc(attempt, cancel)
		responses, err := method(channel.cache, streamCtx, request)
		if err == nil {
			first, err = responses.Recv()
		}
		if !detach() && err == nil {
			err = attempt.Err()
		}
		if err != nil {
			cancel()
			return err
		}
		context.AfterFunc(streamCtx, release)
		opened = &stream[Response]{channel, responses, attempt.socket.Load(), cancel}
		return nil
	})
	if err != nil {
		release()
	}
	return opened, first, err
}

// receive returns the next response. It ends the stream if none arrives within the timeout. A large
// response may take longer, so the timeout begins again while the connection receives much.
func (s *stream[Response]) receive(timeout time.Duration) (*Response, error) {
	// An interceptor may serve the stream without a connection.
	if s.socket == nil {
		return s.responses.Recv()
	}
	done := make(chan struct{})
	defer close(done)
	begun, before := time.Now(), s.socket.received.Load()
	timer := time.AfterFunc(timeout, func() {
		for range maxExtensions {
			now := s.socket.received.Load()
			if now-before < muchBytes {
				break
			}
			before = now
			if await(context.Background(), done, timeout) {
				return
			}
		}
		s.channel.replaceIfSilent(s.socket, begun)
		s.cancel()
	})
	defer timer.Stop()
	return s.responses.Recv()
}
