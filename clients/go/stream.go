package larder

import (
	"context"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
)

// The bytes may be those of other calls, so the extensions of a timeout have a limit.
const (
	muchBytes     = 1 << 20
	maxExtensions = 8
)

// stream is a server stream that notices a silent node.
type stream[Response any] struct {
	channel   *channel
	responses grpc.ServerStreamingClient[Response]
	node      net.Addr
	cancel    context.CancelFunc
}

// openStream retries until a node sends the first response. Only that response has a deadline.
func openStream[Request, Response any](
	ctx context.Context, c *Client, method unary[Request, grpc.ServerStreamingClient[Response]],
	request Request,
) (opened *stream[Response], first *Response, err error) {
	opening := call{channel: c.calls, deadline: c.deadline(ctx)}
	err = opening.retry(ctx, func(attempt context.Context, node *peer.Peer) error {
		streamCtx, cancel := context.WithCancel(ctx)
		detach := context.AfterFunc(attempt, cancel)
		responses, err := method(streamCtx, request)
		if err == nil {
			if found, ok := peer.FromContext(responses.Context()); ok {
				*node = *found
			}
			first, err = responses.Recv()
		}
		if !detach() && err == nil {
			err = attempt.Err()
		}
		if err != nil {
			cancel()
			return err
		}
		opened = &stream[Response]{c.calls, responses, node.Addr, cancel}
		return nil
	})
	return opened, first, err
}

// receive returns the next response. It ends the stream if none arrives within the timeout. A large
// response may take longer, so the timeout begins again while the connection receives much.
func (s *stream[Response]) receive(timeout time.Duration) (*Response, error) {
	done := make(chan struct{})
	defer close(done)
	before := s.received()
	timer := time.AfterFunc(timeout, func() {
		for range maxExtensions {
			now := s.received()
			if now-before < muchBytes {
				break
			}
			before = now
			select {
			case <-done:
				return
			case <-time.After(timeout):
			}
		}
		s.channel.dropUnresponsive(s.node, timeout)
		s.cancel()
	})
	defer timer.Stop()
	return s.responses.Recv()
}

// received returns the bytes that the stream's connection has received.
func (s *stream[Response]) received() int64 {
	if address, ok := s.node.(socketAddress); ok {
		return address.socket.received.Load()
	}
	return 0
}
