package larder

import (
	"context"
	"maps"
	"math"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/attributes"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health" // enables healthCheckConfig
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	pb "larder.example/larder/larderpb"
)

// The gRPC service configs of a channel.
const (
	// readyNodes sends calls to all nodes that are ready. A node without a quorum is not ready.
	readyNodes = `{
		"loadBalancingConfig": [{"round_robin": {}}],
		"healthCheckConfig": {"serviceName": ""}
	}`
	allNodes = `{"loadBalancingConfig": [{"round_robin": {}}]}`
)

const (
	// connectTimeout covers DNS, TCP, TLS and the HTTP/2 preface. A paused node accepts TCP
	// connections, but sends no preface.
	connectTimeout = 3 * time.Second
	// leastSilence keeps a call with a short deadline from replacing a healthy connection.
	leastSilence = time.Second
)

// channel is a gRPC channel with one connection for each endpoint.
//
// gRPC balances the calls, checks health and reconnects. The channel replaces a connection in two
// more cases. grpc-go pings at most every 10 s, and uses a silent node until then. And gRPC keeps
// its connection to an unready node, although a load balancer or a DNS name could lead to another
// one. A replaced connection finishes its calls, so a wrong suspicion costs only a handshake.
type channel struct {
	conn        *grpc.ClientConn
	cache       pb.CacheClient
	locks       pb.LocksClient
	credentials *credentials
	endpoints   []string
	resolver    *manual.Resolver

	mutex       sync.Mutex
	sockets     map[string]*socket // the latest of each endpoint
	dials       map[string]int     // by endpoint; selects the next address of a DNS name
	generations map[string]int     // by endpoint; counts its replaced connections
}

type generationKey struct{}

func parseEndpoints(list string) (endpoints []string, err error) {
	for endpoint := range strings.SplitSeq(list, ",") {
		endpoint = strings.TrimPrefix(strings.TrimSpace(endpoint), "http://")
		endpoint = strings.TrimSuffix(endpoint, "/")
		if endpoint == "" && len(endpoints) > 0 {
			continue
		}
		host, port, err := net.SplitHostPort(endpoint)
		_, portErr := strconv.ParseUint(port, 10, 16)
		if err != nil || portErr != nil || host == "" {
			return nil, invalid("cannot read the endpoint %q; write host:port", endpoint)
		}
		endpoints = append(endpoints, endpoint)
	}
	return endpoints, nil
}

func newChannel(
	endpoints []string, credentials *credentials, serviceConfig string, options []grpc.DialOption,
) (*channel, error) {
	c := &channel{
		credentials: credentials, endpoints: endpoints,
		resolver: manual.NewBuilderWithScheme("larder"),
		sockets:  map[string]*socket{}, dials: map[string]int{}, generations: map[string]int{},
	}
	for _, endpoint := range endpoints {
		c.dials[endpoint] = rand.N(1 << 16)
	}
	c.resolver.InitialState(c.addresses())
	reconnect := backoff.Config{
		BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: maxBackoff,
	}
	// These options come last, so that those of the application cannot override them.
	conn, err := grpc.NewClient("larder:///"+credentials.TLSName, append(slices.Clip(options),
		grpc.WithResolvers(c.resolver),
		grpc.WithDefaultServiceConfig(serviceConfig),
		grpc.WithContextDialer(c.dial),
		grpc.WithStatsHandler(attemptTracker{}),
		// The dialer adds TLS, with the files that the directory has at that moment.
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithPerRPCCredentials(credentials),
		grpc.WithConnectParams(
			grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: connectTimeout}),
		grpc.WithKeepaliveParams(
			keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithDefaultCallOptions(
			grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(math.MaxInt32)))...)
	if err != nil {
		return nil, invalid("cannot create a gRPC channel: %v", err)
	}
	c.conn, c.cache, c.locks = conn, pb.NewCacheClient(conn), pb.NewLocksClient(conn)
	return c, nil
}

// addresses returns the endpoints for gRPC, which takes a new generation for another address.
func (c *channel) addresses() (state resolver.State) {
	for _, endpoint := range c.endpoints {
		generation := attributes.New(generationKey{}, c.generations[endpoint])
		addresses := []resolver.Address{{Addr: endpoint, Attributes: generation}}
		state.Endpoints = append(state.Endpoints, resolver.Endpoint{Addresses: addresses})
	}
	return state
}

func (c *channel) isClosed() bool {
	return c.conn.GetState() == connectivity.Shutdown
}

// isDown reports whether every node is known to be unreachable or unready.
func (c *channel) isDown() bool {
	return c.conn.GetState() == connectivity.TransientFailure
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
		begun := time.Now()
		if conn, err = c.credentials.dial(ctx, address, port); err == nil {
			opened := &socket{Conn: conn, endpoint: endpoint, opened: time.Now()}
			opened.dialing = opened.opened.Sub(begun)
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

// replaceIfSilent replaces a connection that owes a reply, unless data arrives soon. The verdict
// does not depend on the deadline of the call that has missed the reply.
func (c *channel) replaceIfSilent(socket *socket, sent time.Time) {
	if socket.isSuspect.Swap(true) {
		return
	}
	received := socket.received.Load()
	time.AfterFunc(socket.patience()-min(time.Since(sent), socket.silence()), func() {
		if socket.received.Load() == received {
			c.replace(socket, "the node does not reply")
		}
		socket.isSuspect.Store(false)
	})
}

// replaceUnready replaces all connections if none of them is ready. It spares a handshake that
// makes progress.
func (c *channel) replaceUnready() {
	if c.conn.GetState() == connectivity.Ready {
		return
	}
	go func() {
		c.mutex.Lock()
		sockets := slices.Collect(maps.Values(c.sockets))
		c.mutex.Unlock()
		for _, socket := range sockets {
			if time.Since(socket.opened) > connectTimeout || socket.silence() > socket.patience() {
				c.replace(socket, "no node is ready")
			}
		}
	}()
}

func (c *channel) replace(socket *socket, cause string) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if c.sockets[socket.endpoint] != socket {
		return
	}
	c.credentials.log().Debug("larder: reconnecting", "endpoint", socket.endpoint, "cause", cause)
	delete(c.sockets, socket.endpoint)
	c.generations[socket.endpoint]++
	c.resolver.UpdateState(c.addresses())
}

// probe reports whether the socket's address is ready, as seen through a new connection.
func (c *channel) probe(ctx context.Context, socket *socket) bool {
	ip, port, _ := net.SplitHostPort(socket.RemoteAddr().String())
	conn, err := grpc.NewClient("passthrough:///"+c.credentials.TLSName,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return c.credentials.dial(ctx, ip, port)
		}))
	if err != nil {
		return false
	}
	defer conn.Close()
	reply, _ := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{})
	return reply.GetStatus() == healthpb.HealthCheckResponse_SERVING
}
