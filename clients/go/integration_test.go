package larder_test

// These tests cover the settings through which a client fits into an application.

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"larder.example/larder"
)

func TestLocalReadsNeedNoReadyNode(t *testing.T) {
	t.Parallel()
	ctx, key, unready := t.Context(), t.Name(), newFront(t, nil, nil)
	unready.setUnready()
	direct := connect(t, larder.Config{})
	version := must(direct.Set(ctx, key, []byte("own")))
	local := connect(t, larder.Config{Endpoints: unready.endpoint}).
		WithReadOptions(larder.ReadOptions{Consistency: larder.Local, MinRevision: version}).
		Keyspace("default")
	equal(t, must(local.Get(ctx, key)).Version, version)
	equal(t, local.Batch(ctx, larder.Get(key))[0].Version, version)
	must(local.Do(ctx, larder.ListKey(key+"list").Len()))
	for item, err := range local.Scan(ctx, larder.ScanOptions{Prefix: key}) {
		equal(t, must(item, err).Version, version)
	}
	leased := direct.WithReadOptions(larder.ReadOptions{Consistency: larder.LeaderLease})
	equal(t, must(leased.Get(ctx, key)).Version, version)
}

// A node refuses a minimum revision without Local, which shows that it has got the options.
func TestEachReadSendsItsOptions(t *testing.T) {
	t.Parallel()
	ctx, direct := t.Context(), connect(t, larder.Config{})
	for text, options := range map[string]larder.ReadOptions{
		"min_revision requires": {MinRevision: 1},
		"write 300*time.Second": {Consistency: larder.Local, MaxStaleness: 300},
	} {
		client := direct.WithReadOptions(options)
		mentions(t, errorOf(client.Get(ctx, "key")), text)
		mentions(t, client.Batch(ctx, larder.Get("key"))[0].Err, text)
		mentions(t, errorOf(client.Do(ctx, larder.HashKey("key").Get())), text)
		mentions(t, errorOf(client.Do(ctx, larder.ListKey("key").Len())), text)
		for _, err := range client.Scan(ctx, larder.ScanOptions{}) {
			mentions(t, err, text)
		}
	}
}

// logLines collects the output of a logger.
type logLines chan string

func (lines logLines) Write(line []byte) (int, error) {
	lines <- string(line)
	return len(line), nil
}

func TestFailOpenLoadsWithinTheDeadlineAndLogs(t *testing.T) {
	t.Parallel()
	lines := make(logLines, 100)
	logger := slog.New(slog.NewTextHandler(lines, nil))
	client := connect(t, larder.Config{Endpoints: silentEndpoint(t), Logger: logger})
	load := func(ctx context.Context) ([]byte, error) { return []byte("loaded"), ctx.Err() }
	_, err := client.GetOrLoad(within(t, 100*time.Millisecond), "price", larder.LoadOptions{}, load)
	refused(t, err, larder.ErrUnreachable)
	ctx, failOpen := within(t, 10*time.Second), larder.LoadOptions{FailOpen: true}
	equal(t, string(must(client.GetOrLoad(ctx, "price", failOpen, load))), "loaded")
	line := receive(t, "a warning", lines)
	const expected = `level=WARN msg="larder: loading without the cache" keyspace=default key=price`
	if !strings.Contains(line, expected) {
		t.Errorf("the log has %q", line)
	}
}

type traceKey struct{}

func TestATraceContinuesInEachRPC(t *testing.T) {
	t.Parallel()
	const traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
	var seen sync.Map
	front := newFront(t, func(ctx context.Context, method string) error {
		if seen.Store(method, true); method != "CloseSession" {
			equal(t, method+" "+header(ctx, "traceparent"), method+" "+traceparent)
		}
		return nil
	}, nil)
	inject := func(ctx context.Context) context.Context {
		trace, _ := ctx.Value(traceKey{}).(string)
		return metadata.AppendToOutgoingContext(ctx, "traceparent", trace)
	}
	client := must(larder.Config{Endpoints: front.endpoint, Timeout: patience}.ConnectWith(
		grpc.WithChainUnaryInterceptor(func(
			ctx context.Context, method string, request, reply any, conn *grpc.ClientConn,
			invoke grpc.UnaryInvoker, options ...grpc.CallOption,
		) error {
			return invoke(inject(ctx), method, request, reply, conn, options...)
		}),
		grpc.WithChainStreamInterceptor(func(
			ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
			open grpc.Streamer, options ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			return open(inject(ctx), desc, conn, method, options...)
		})))
	defer client.Close()
	awaitRPC := func(method string) {
		eventually(t, method, func() bool { _, found := seen.Load(method); return found })
	}

	ctx, cancel := context.WithCancel(context.WithValue(t.Context(), traceKey{}, traceparent))
	must(client.Watch(ctx, larder.WatchOptions{Key: t.Name()}))
	for _, err := range client.Scan(ctx, larder.ScanOptions{Prefix: t.Name()}) {
		equal(t, err, nil)
	}
	must(client.GetOrLoad(ctx, t.Name(), larder.LoadOptions{Lease: time.Second},
		func(context.Context) ([]byte, error) { awaitRPC("KeepFill"); return nil, nil }))
	lock := must(client.Lock(ctx, t.Name(), 6*time.Second))
	cancel()
	awaitRPC("KeepAlive")
	_ = lock.Unlock(ctx)
	for method := range strings.FieldsSeq("Watch Scan Get OpenSession Set Lock Unlock") {
		awaitRPC(method)
	}
}
