package larder_test

// Two proxies put faults between a client and a real node: a link for those of the network, and a
// front for those of single RPCs.

import (
	"context"
	"io"
	"math"
	"net"
	"path"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"larder.example/larder"
	pb "larder.example/larder/larderpb"
)

// patience limits each wait for a condition. Wrong behaviour waits for an hour, or for ever.
const patience = time.Minute

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for end := time.Now().Add(patience); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

func receive[T any](t *testing.T, what string, values <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-values:
	case <-time.After(patience):
		t.Fatalf("timed out waiting for %s", what)
	}
	return value
}

func async[T any](call func() T) <-chan T {
	result := make(chan T, 1)
	go func() { result <- call() }()
	return result
}

func within(t *testing.T, timeout time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return ctx
}

func node(t *testing.T) string {
	first, _, _ := strings.Cut(fixture(t, "LARDER_ENDPOINTS"), ",")
	return first
}

// connectWithTimeout keeps the config's timeout, which connect replaces.
func connectWithTimeout(t *testing.T, config larder.Config) *larder.Client {
	client := must(config.Connect())
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// link is a TCP proxy.
type link struct {
	endpoint string
	target   atomic.Value // of new connections
	// isPaused makes it accept connections and swallow all data, like a paused process.
	isPaused    atomic.Bool
	perByte     atomic.Int64 // nanoseconds, in each direction
	connections atomic.Int64
	bytes       atomic.Int64
}

func newLink(t *testing.T, target string) *link {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = listener.Close() })
	l := &link{endpoint: listener.Addr().String()}
	l.target.Store(target)
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			l.connections.Add(1)
			node, err := net.Dial("tcp", l.target.Load().(string))
			if err != nil {
				_ = client.Close()
				continue
			}
			go l.forward(node, client)
			go l.forward(client, node)
		}
	}()
	return l
}

// silentEndpoint accepts connections, and never replies.
func silentEndpoint(t *testing.T) string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = listener.Close() })
	return listener.Addr().String()
}

func (l *link) forward(sink, source net.Conn) {
	defer sink.Close()
	defer source.Close()
	var idle time.Time // when the data so far has passed
	for buffer := make([]byte, 16<<10); ; {
		count, err := source.Read(buffer)
		// The link makes up for a late wake-up, so a busy host does not lower its bandwidth.
		if time.Since(idle) > time.Second {
			idle = time.Now()
		}
		idle = idle.Add(time.Duration(int64(count) * l.perByte.Load()))
		time.Sleep(time.Until(idle))
		l.bytes.Add(int64(count))
		if !l.isPaused.Load() {
			_, _ = sink.Write(buffer[:count])
		}
		if err != nil {
			return
		}
	}
}

// hook may hold an RPC, or fail it. The context has the request's metadata.
type hook func(ctx context.Context, method string) error

// front is a gRPC proxy with a health status of its own.
type front struct {
	endpoint string
	health   *health.Server
}

// newFront calls before for each request, and after for each response. Either may be nil.
func newFront(t *testing.T, before, after hook) *front {
	upstream := must(grpc.NewClient("passthrough:///"+node(t),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32))))
	forward := func(_ any, client grpc.ServerStream) error {
		ctx := client.Context()
		method, _ := grpc.Method(ctx)
		run := func(h hook) error {
			if h == nil {
				return nil
			}
			return h(ctx, path.Base(method))
		}
		// An empty message keeps all fields as unknown ones.
		var message emptypb.Empty
		if err := client.RecvMsg(&message); err != nil {
			return err
		}
		if method == pb.Cache_Get_FullMethodName {
			var request pb.GetRequest
			_ = proto.Unmarshal(must(proto.Marshal(&message)), &request)
			ctx = context.WithValue(ctx, fillKey{}, request.Fill != nil)
		}
		if err := run(before); err != nil {
			return err
		}
		node, err := upstream.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method)
		if err == nil {
			err = node.SendMsg(&message)
		}
		for err == nil {
			if err = node.RecvMsg(&message); err == nil {
				if err = run(after); err == nil {
					err = client.SendMsg(&message)
				}
			}
		}
		if err == io.EOF {
			return nil
		}
		return err
	}
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	f := &front{listener.Addr().String(), health.NewServer()}
	server := grpc.NewServer(grpc.UnknownServiceHandler(forward))
	healthpb.RegisterHealthServer(server, f.health)
	go server.Serve(listener)
	t.Cleanup(func() { server.Stop(); _ = upstream.Close() })
	return f
}

func (f *front) setUnready() { f.health.Shutdown() }

type fillKey struct{}

// asksForLease reports whether the RPC of a hook is a Get with a fill.
func asksForLease(ctx context.Context) bool { return ctx.Value(fillKey{}) == true }

func header(ctx context.Context, name string) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, name), ",")
}

// nodeError returns an error as a node sends it.
func nodeError(code codes.Code, reason string) error {
	info := &errdetails.ErrorInfo{
		Domain: "larder", Reason: reason, Metadata: map[string]string{"applied": "NO"},
	}
	return must(status.New(code, "from the test's front").WithDetails(info)).Err()
}
