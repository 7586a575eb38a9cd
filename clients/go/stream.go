package larder

import (
	"context"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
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

// receive returns the next response. It ends the stream if none arrives within the timeout.
func (s *stream[Response]) receive(timeout time.Duration) (*Response, error) {
	timer := time.AfterFunc(timeout, func() {
		s.channel.dropUnresponsive(s.node, timeout)
		s.cancel()
	})
	defer timer.Stop()
	return s.responses.Recv()
}
