package larder

import (
	"context"
	"math"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health" // enables healthCheckConfig
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	pb "larder.example/larder/larderpb"
)

// serviceConfig sends calls to all nodes that are ready. A node without a quorum is not ready.
const serviceConfig = `{
	"loadBalancingConfig": [{"round_robin": {}}],
	"healthCheckConfig": {"serviceName": ""}
}`

const (
	// connectTimeout covers DNS, TCP, TLS and the HTTP/2 preface. A paused node accepts TCP
	// connections, but sends no preface.
	connectTimeout = 3 * time.Second
	// leastSilence keeps a call with a short deadline from closing a healthy connection.
	leastSilence = time.Second
)

// channel is a gRPC channel with one connection for each endpoint.
//
// gRPC balances the calls, checks health and reconnects. The channel dials for it, to cover two
// cases. grpc-go pings at most every 10 s, and uses a silent node until then. And gRPC keeps its
// connection to an unready node, although a load balancer or a DNS name could lead to another one.
type channel struct {
	conn        *grpc.ClientConn
	cache       pb.CacheClient
	locks       pb.LocksClient
	credentials *credentials

	mutex   sync.Mutex
	sockets map[string]*socket // the latest of each endpoint
	dials   map[string]int     // by endpoint; selects the next address of a DNS name
}

func newChannel(endpoints string, credentials *credentials) (*channel, error) {
	c := &channel{credentials: credentials, sockets: map[string]*socket{}, dials: map[string]int{}}
	var state resolver.State
	for endpoint := range strings.SplitSeq(endpoints, ",") {
		endpoint = strings.TrimPrefix(strings.TrimSpace(endpoint), "http://")
		endpoint = strings.TrimSuffix(endpoint, "/")
		if endpoint == "" && len(state.Endpoints) > 0 {
			continue
		}
		host, port, err := net.SplitHostPort(endpoint)
		_, portErr := strconv.ParseUint(port, 10, 16)
		if err != nil || portErr != nil || host == "" {
			return nil, invalid("cannot read the endpoint %q; write host:port", endpoint)
		}
		c.dials[endpoint] = rand.N(1 << 16)
		addresses := []resolver.Address{{Addr: endpoint}}
		state.Endpoints = append(state.Endpoints, resolver.Endpoint{Addresses: addresses})
	}
	nodes := manual.NewBuilderWithScheme("larder")
	nodes.InitialState(state)
	reconnect := backoff.Config{
		BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: maxBackoff,
	}
	conn, err := grpc.NewClient("larder:///"+credentials.TLSName,
		grpc.WithResolvers(nodes),
		grpc.WithDefaultServiceConfig(serviceConfig),
		grpc.WithContextDialer(c.dial),
		// The dialer adds TLS, with the files that the directory has at that moment.
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithPerRPCCredentials(credentials),
		grpc.WithConnectParams(
			grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: connectTimeout}),
		grpc.WithKeepaliveParams(
			keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithDefaultCallOptions(
			grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	if err != nil {
		return nil, invalid("cannot create a gRPC channel: %v", err)
	}
	c.conn, c.cache, c.locks = conn, pb.NewCacheClient(conn), pb.NewLocksClient(conn)
	return c, nil
}

func (c *channel) isClosed() bool {
	return c.conn.GetState() == connectivity.Shutdown
}

// dial resolves the endpoint's name, and connects to its next address.
func (c *channel) dial(ctx context.Context, endpoint string) (net.Conn, error) {
	host, port, _ := net.SplitHostPort(endpoint)
	addresses, err := net.DefaultResolver.LookupHost(ctx, host)
	if err != nil {
		return nil, err
	}
	slices.Sort(addresses)
	for range addresses {
		c.mutex.Lock()
		c.dials[endpoint]++
		address := addresses[c.dials[endpoint]%len(addresses)]
		c.mutex.Unlock()

		var conn net.Conn
		if conn, err = c.credentials.dial(ctx, address, port); err == nil {
			opened := &socket{Conn: conn, opened: time.Now()}
			c.mutex.Lock()
			c.sockets[endpoint] = opened
			c.mutex.Unlock()
			return opened, nil
		}
		if ctx.Err() != nil {
			break
		}
	}
	return nil, err
}

// dropUnresponsive closes the connections that are to blame for an attempt without a reply. If the
// attempt has found no ready node, node is nil.
func (c *channel) dropUnresponsive(node net.Addr, waited time.Duration) {
	if waited < leastSilence {
		return
	}
	if address, ok := node.(socketAddress); ok {
		if address.socket.silence() >= waited*3/4 {
			_ = address.socket.Close()
		}
		return
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for _, socket := range c.sockets {
		if time.Since(socket.opened) > connectTimeout {
			_ = socket.Close()
		}
	}
}

// socket is a connection that knows when it has last received data.
type socket struct {
	net.Conn
	opened   time.Time
	lastRead atomic.Int64 // nanoseconds after opened
	received atomic.Int64 // bytes
}

// socketAddress leads from the peer of a call to its connection.
type socketAddress struct {
	net.Addr
	socket *socket
}

func (s *socket) Read(buffer []byte) (int, error) {
	count, err := s.Conn.Read(buffer)
	s.lastRead.Store(int64(time.Since(s.opened)))
	s.received.Add(int64(count))
	return count, err
}

func (s *socket) RemoteAddr() net.Addr {
	return socketAddress{s.Conn.RemoteAddr(), s}
}

func (s *socket) silence() time.Duration {
	return time.Since(s.opened) - time.Duration(s.lastRead.Load())
}
