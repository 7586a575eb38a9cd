// Package larder is the Go client of Larder, a replicated cache.
//
// A [Client] fails over between nodes, and applies each write exactly once. If a write fails,
// [WasApplied] reports whether it took effect.
//
// A call ends at the deadline of its context, or after [Config.Timeout] if the context has none.
// That timeout counts neither a loader, nor the wait for another client's load or lock. A cancelled
// call returns at once, and frees its lock or its fill lease in the background.
package larder

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"

	pb "larder.example/larder/larderpb"
)

// devEndpoints are the nodes of `larder dev`.
const devEndpoints = "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420"

// Config holds the settings of a client. An empty field takes its default.
type Config struct {
	// Endpoints is a comma-separated list of host:port. A DNS name may have an address for each
	// node. The default is $LARDER_ENDPOINTS, or else the nodes of `larder dev`.
	Endpoints string
	// Keyspace is the client's keyspace. The default is $LARDER_KEYSPACE, or else "default".
	Keyspace string
	// KeysDir enables TLS. The directory has ca.crt, and a token or a client certificate. The files
	// may be replaced at any time. The default is $LARDER_KEYS_DIR.
	KeysDir string
	// TLSName is the name in the nodes' certificate. The default is $LARDER_TLS_NAME, or "larder".
	TLSName string
	// Token authenticates the client if KeysDir has no token. The default is $LARDER_TOKEN. Without
	// KeysDir nothing verifies the node, so the token goes only to loopback addresses.
	Token string
	// Plaintext connects without TLS, and sends the token to any address. The nodes need
	// `--plaintext clients`.
	Plaintext bool
	// Timeout limits a call and its retries if the context has no deadline. The default is 10 s.
	Timeout time.Duration
	// SessionIdle is the idle time after which the cluster drops the client's session: 1 s to 24 h.
	// The next write opens a new session. The default is 10 minutes.
	SessionIdle time.Duration
	// Logger gets the errors that no call returns, and retries at level Debug. The default is
	// [slog.Default].
	Logger *slog.Logger
}

func (config *Config) log() *slog.Logger { return cmp.Or(config.Logger, slog.Default()) }

// Client is a client of one cluster. It is safe for concurrent use, and a process needs only one.
type Client struct {
	*shared
	keyspace string
	reads    ReadOptions
}

// shared is the state that the clients of all keyspaces have in common.
type shared struct {
	timeout time.Duration
	log     func() *slog.Logger
	calls   *channel
	// waits carries streams, and the calls that wait for other clients. A connection has a limit of
	// concurrent calls, and waiters must not block the write that they wait for.
	waits *pool
	// local carries the reads that a node without a quorum can serve too.
	local      *pool
	placement  *placement
	sessions   *shardSessions
	background *background
	breaker    *breaker
	flights    flights
	counters   loadCounters
	near       nearCaches
}

// Connect returns a client with the settings of the environment variables: see [Config].
func Connect() (*Client, error) {
	return Config{}.Connect()
}

// Connect returns a client with these settings. The first call opens the connections.
func (config Config) Connect() (*Client, error) {
	return config.ConnectWith()
}

// ConnectWith is like [Config.Connect], and adds gRPC options: interceptors, or a stats handler
// such as that of OpenTelemetry. They see each attempt, with the values of the caller's context.
// Options for dialing, TLS, keepalive and load balancing have no effect.
func (config Config) ConnectWith(options ...grpc.DialOption) (*Client, error) {
	config.Endpoints = cmp.Or(config.Endpoints, os.Getenv("LARDER_ENDPOINTS"), devEndpoints)
	config.KeysDir = cmp.Or(config.KeysDir, os.Getenv("LARDER_KEYS_DIR"))
	config.TLSName = cmp.Or(config.TLSName, os.Getenv("LARDER_TLS_NAME"), "larder")
	config.Token = cmp.Or(config.Token, os.Getenv("LARDER_TOKEN"))
	if err := cmp.Or(
		checkOptionalDuration("Config.Timeout", config.Timeout),
		checkOptionalDuration("Config.SessionIdle", config.SessionIdle),
	); err != nil {
		return nil, err
	}
	credentials, err := loadCredentials(config)
	if err != nil {
		return nil, err
	}
	endpoints, err := parseEndpoints(config.Endpoints)
	if err != nil {
		return nil, err
	}
	opener := func(serviceConfig string) func() (*channel, error) {
		return func() (*channel, error) {
			return newChannel(endpoints, credentials, serviceConfig, options)
		}
	}
	state := &shared{timeout: cmp.Or(config.Timeout, 10*time.Second), log: config.log}
	if state.calls, err = opener(readyNodes)(); err != nil {
		return nil, err
	}
	state.waits, state.local = newPool(opener(readyNodes)), newPool(opener(allNodes))
	state.background = newBackground(state.timeout)
	state.placement = newPlacement(state.calls)
	state.sessions = &shardSessions{placement: state.placement, idle: config.SessionIdle}
	state.breaker = &breaker{placement: state.placement, checked: map[uint32]time.Time{}}
	state.flights.all = map[fillKey]*flight{}
	keyspace := cmp.Or(config.Keyspace, os.Getenv("LARDER_KEYSPACE"))
	return (&Client{shared: state}).Keyspace(keyspace), nil
}

// Keyspace returns a client for another keyspace. Both share their connections and their session.
func (c *Client) Keyspace(name string) *Client {
	// gRPC cannot send invalid UTF-8, and a node refuses the replacement with a clear error.
	return &Client{shared: c.shared, keyspace: strings.ToValidUTF8(name, "?"), reads: c.reads}
}

func (c *Client) keyspaceName() string { return cmp.Or(c.keyspace, "default") }

// warn logs an error that no call returns.
func (c *Client) warn(ctx context.Context, message, key string, err error) {
	c.log().WarnContext(ctx, "larder: "+message,
		"keyspace", c.keyspaceName(), "key", key, "error", err)
}

// Conn returns the gRPC channel, for the other methods in package larderpb. Calls on it are
// authenticated and balanced, but not retried.
func (c *Client) Conn() grpc.ClientConnInterface {
	return c.calls.conn
}

// Close closes the session and the connections, also for the clients from [Client.Keyspace]. First
// it waits up to 2 s for the locks and fill leases that are being freed in the background.
//
// Close does not release a lock that is still held, because its holder may still be at work. It
// closes [Lock.Lost], and the lock expires after its TTL.
func (c *Client) Close() error {
	c.background.close()
	c.sessions.close()
	return errors.Join(c.calls.conn.Close(), c.waits.close(), c.local.close())
}

// deadline returns the end of a call that begins now.
func (c *Client) deadline(ctx context.Context) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		return deadline
	}
	return time.Now().Add(c.timeout)
}

// write applies a request exactly once. The parameter session points to the request's own field.
func write[Request, Response any](
	ctx context.Context, c *Client, method unary[Request, Response], request Request,
	session **pb.Session,
) (response Response, err error) {
	once := call{channel: c.calls, deadline: c.deadline(ctx), isWrite: true}
	keys := writtenKeys(request)
	defer c.wrote(keys...)
	sessions := c.sessions.of(ctx, once.deadline, c.keyspaceName(), keys)
	err = sessions.run(ctx, once.deadline, func(number *pb.Session) (resend, error) {
		*session = number
		response, err = invoke(ctx, once, method, request)
		return nil, err
	})
	return response, err
}

// checkDuration refuses a duration below the resolution of the protocol. The usual cause is a
// constant without a unit, which the compiler accepts as nanoseconds.
func checkDuration(name string, duration time.Duration) error {
	switch {
	case duration <= 0:
		return invalid("%s is %v; choose at least 1 ms", name, duration)
	case duration < time.Millisecond:
		return invalid("%s is %v, but the minimum is 1 ms; a number without a unit counts "+
			"nanoseconds, so write %d*time.Second if you mean seconds", name, duration, duration)
	}
	return nil
}

// checkOptionalDuration also accepts 0, which selects the default.
func checkOptionalDuration(name string, duration time.Duration) error {
	if duration == 0 {
		return nil
	}
	return checkDuration(name, duration)
}

// millis rounds up, so that a TTL or a lease never ends early.
func millis(duration time.Duration) int64 {
	if duration%time.Millisecond > 0 {
		return duration.Milliseconds() + 1
	}
	return duration.Milliseconds()
}
