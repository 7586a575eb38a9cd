package larder_test

// These tests cover what only the Go client has. tests/compat/clients covers failures.

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"larder.example/larder"
)

func connect(t *testing.T, config larder.Config) *larder.Client {
	if os.Getenv("LARDER_ENDPOINTS") == "" {
		t.Skip("needs an empty cluster in LARDER_ENDPOINTS; run tests/pytest -k go_module")
	}
	config.Timeout = time.Minute
	client := must(config.Connect())
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func equal(t *testing.T, found, expected any) {
	t.Helper()
	if !reflect.DeepEqual(found, expected) {
		t.Errorf("found %v, expected %v", found, expected)
	}
}

func refused(t *testing.T, err error, reason error) {
	t.Helper()
	if !errors.Is(err, reason) || larder.WasApplied(err) != larder.No {
		t.Errorf("found %v, expected %v", err, reason)
	}
}

func first(changes iter.Seq2[larder.Change, error]) (larder.Change, error) {
	next, stop := iter.Pull2(changes)
	defer stop()
	change, err, _ := next()
	return change, err
}

func TestConditionsAndTTL(t *testing.T) {
	ctx, client, key := t.Context(), connect(t, larder.Config{}), t.Name()
	failed := larder.ErrConditionFailed
	refused(t, errorOf(client.Set(ctx, key, nil, larder.IfPresent)), failed)
	version := must(client.Set(ctx, key, nil, larder.IfVersion(0), larder.TTL(time.Hour)))
	refused(t, errorOf(client.Set(ctx, key, nil, larder.IfVersion(0))), failed)
	version = must(client.Set(ctx, key, nil, larder.IfVersion(version), larder.KeepTTL))
	item := must(client.Get(ctx, key))
	equal(t, []any{item.Found, item.Version, item.TTL > time.Minute}, []any{true, version, true})
	refused(t, errorOf(client.Delete(ctx, key, larder.IfVersion(0))), failed)
	equal(t, must(client.Delete(ctx, key, larder.IfVersion(version))), true)
	equal(t, must(client.Increment(ctx, key, -2, larder.TTL(time.Hour))), int64(-2))
	equal(t, must(client.Get(ctx, key)).TTL > time.Minute, true)
}

func TestBatchKeepsTheOrderOfReadsAndWrites(t *testing.T) {
	ctx, client, key := t.Context(), connect(t, larder.Config{}), t.Name()
	var ops []larder.Op
	for range 1500 {
		ops = append(ops, larder.Increment(key, 1))
	}
	ops = append(ops, larder.Get(key), larder.Set(key, nil, larder.IfAbsent), larder.Delete(key))
	results := client.Batch(ctx, ops...)
	equal(t, results[1499].Sum, int64(1500))
	equal(t, string(results[1500].Value), "1500")
	refused(t, results[1501].Err, larder.ErrConditionFailed)
	equal(t, results[1502].Found, true)
}

func TestATxnOfReadsOpensNoSession(t *testing.T) {
	front := newFront(t, func(_ context.Context, method string) error {
		if method == "OpenSession" {
			t.Error("a role that may only read cannot open a session")
		}
		return nil
	}, nil)
	client := connect(t, larder.Config{Endpoints: front.endpoint})
	result := must(client.Txn(t.Context(), larder.Txn{Then: []larder.Op{larder.Get(t.Name())}}))
	equal(t, result.Succeeded, true)
}

func TestTxnReturnsTheResultsOfItsBranch(t *testing.T) {
	ctx, client, key := t.Context(), connect(t, larder.Config{}), t.Name()
	version := must(client.Set(ctx, key, []byte("old")))
	result := must(client.Txn(ctx, larder.Txn{
		If:   []larder.Compare{larder.Exists(key), larder.Version(key, larder.Greater, version)},
		Then: []larder.Op{larder.Delete(key)},
		Else: []larder.Op{larder.Get(key)},
	}))
	equal(t, []any{result.Succeeded, string(result.Results[0].Value)}, []any{false, "old"})
}

func TestScanContinuesAfterAKey(t *testing.T) {
	ctx, client := t.Context(), connect(t, larder.Config{})
	for number := range 5 {
		must(client.Set(ctx, fmt.Sprint("scan/", number), nil))
	}
	var keys []string
	options := larder.ScanOptions{Prefix: "scan/", After: "scan/3", Reverse: true, Limit: 2}
	for item, err := range client.Scan(ctx, options) {
		keys = append(keys, must(item, err).Key)
	}
	equal(t, keys, []string{"scan/2", "scan/1"})
}

func TestWatchBeginsWithPresentKeysOrAfterAPosition(t *testing.T) {
	ctx, client, key := t.Context(), connect(t, larder.Config{}), t.Name()
	changes := must(client.Watch(ctx, larder.WatchOptions{Key: key}))
	must(client.Set(ctx, key, []byte("1")))
	must(client.Set(ctx, key, []byte("2")))
	after := larder.WatchOptions{Key: key, After: must(first(changes)).Position, Previous: true}
	change := must(first(must(client.Watch(ctx, after))))
	equal(t, string(change.Previous.Value)+string(change.Value), "12")
	change = must(first(must(client.Watch(ctx, larder.WatchOptions{Key: key, Present: true}))))
	equal(t, change.Reason, "present")
}

func TestWatchEndsWithItsContextOrItsClient(t *testing.T) {
	client, options := connect(t, larder.Config{}), larder.WatchOptions{Key: t.Name()}
	ctx, cancel := context.WithCancel(t.Context())
	cancelled, closed := must(client.Watch(ctx, options)), must(client.Watch(t.Context(), options))
	cancel()
	refused(t, errorOf(first(cancelled)), context.Canceled)
	_ = client.Close()
	refused(t, errorOf(first(closed)), larder.ErrUnreachable)
}

func TestInvalidSettingsFailAtOnce(t *testing.T) {
	for _, config := range []larder.Config{
		{Endpoints: "no-port"}, {KeysDir: t.TempDir()}, {Timeout: -1},
	} {
		refused(t, errorOf(config.Connect()), larder.ErrInvalid)
	}
}

func TestTokenWithoutCAGoesOnlyToLoopback(t *testing.T) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	defer listener.Close()
	// This address leads to the listener, but is no loopback address.
	endpoint := strings.Replace(listener.Addr().String(), "127.0.0.1", "0.0.0.0", 1)
	client := must(larder.Config{Endpoints: endpoint, Token: "a-token-of-a-test"}.Connect())
	defer client.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	err := errorOf(client.Get(ctx, "key"))
	if err == nil || !strings.Contains(err.Error(), "a token without ca.crt is not sent") {
		t.Errorf("found %v", err)
	}
}

func TestTheKeyspaceComesFromTheEnvironment(t *testing.T) {
	ctx, key := t.Context(), t.Name()
	must(connect(t, larder.Config{}).Keyspace("3").Set(ctx, key, []byte("three")))
	t.Setenv("LARDER_KEYSPACE", "3")
	equal(t, string(must(connect(t, larder.Config{}).Get(ctx, key)).Value), "three")
}

func TestALockEndsWithItsContextWhileNoNodeAnswers(t *testing.T) {
	silent := must(net.Listen("tcp", "127.0.0.1:0"))
	defer silent.Close()
	client := must(larder.Config{Endpoints: silent.Addr().String(), Timeout: time.Hour}.Connect())
	defer client.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	_, err := client.Lock(ctx, t.Name(), time.Minute)
	equal(t, errors.Is(err, context.DeadlineExceeded), true)
}

func TestBatchTakesMoreThanOneRequestHolds(t *testing.T) {
	ctx, client := t.Context(), connect(t, larder.Config{})
	var sets, gets []larder.Op
	for index := range 5 {
		key := fmt.Sprint(t.Name(), index)
		sets = append(sets, larder.Set(key, make([]byte, 1<<20)))
		gets = append(gets, larder.Get(key))
	}
	for index, result := range client.Batch(ctx, append(sets, gets...)...) {
		equal(t, []any{result.Err, len(result.Value)}, []any{nil, index / 5 << 20})
	}
}

func TestCarelessArguments(t *testing.T) {
	endpoints := "http://" + os.Getenv("LARDER_ENDPOINTS") + ","
	ctx, client := t.Context(), connect(t, larder.Config{Endpoints: endpoints})
	must(client.Get(ctx, t.Name()))
	refused(t, client.Batch(ctx, larder.Op{})[0].Err, larder.ErrInvalid)
	refused(t, errorOf(client.Txn(ctx, larder.Txn{Then: []larder.Op{{}}})), larder.ErrInvalid)
	equal(t, larder.WasApplied(errorOf(client.Keyspace("\xff").Set(ctx, "k", nil))), larder.No)
}

func mentions(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("found %v, expected an error with %q", err, text)
	}
}

func TestADurationWithoutAUnitIsRefused(t *testing.T) {
	ctx, client, key := t.Context(), connect(t, larder.Config{}), t.Name()
	load := func(options larder.LoadOptions) error {
		return errorOf(client.GetOrLoad(ctx, key, options, func(context.Context) ([]byte, error) {
			return nil, errors.New("the load has begun")
		}))
	}
	set := larder.Set(key, nil, larder.TTL(300))
	increment := larder.Increment(key, 1, larder.TTL(300))
	for name, err := range map[string]error{
		"Set":         errorOf(client.Set(ctx, key, nil, larder.TTL(300))),
		"Increment":   errorOf(client.Increment(ctx, key, 1, larder.TTL(300))),
		"Batch":       client.Batch(ctx, set)[0].Err,
		"Then":        errorOf(client.Txn(ctx, larder.Txn{Then: []larder.Op{increment}})),
		"Else":        errorOf(client.Txn(ctx, larder.Txn{Else: []larder.Op{set}})),
		"Lock":        errorOf(client.Lock(ctx, key, 300)),
		"TryLock":     errorOf(client.TryLock(ctx, key, 300)),
		"LoadTTL":     load(larder.LoadOptions{TTL: 300}),
		"Lease":       load(larder.LoadOptions{Lease: 300}),
		"Refresh":     load(larder.LoadOptions{Refresh: 300}),
		"Timeout":     errorOf(larder.Config{Timeout: 300}.Connect()),
		"SessionIdle": errorOf(larder.Config{SessionIdle: 300}.Connect()),
	} {
		t.Run(name, func(t *testing.T) {
			refused(t, err, larder.ErrInvalid)
			mentions(t, err, "write 300*time.Second")
		})
	}
	refused(t, errorOf(client.Set(ctx, key, nil, larder.TTL(0))), larder.ErrInvalid)
	must(client.Set(ctx, key, nil, larder.TTL(time.Millisecond)))
}

// fixture returns an environment variable that tests/compat/clients/go_module.py sets.
func fixture(t *testing.T, name string) string {
	value := os.Getenv(name)
	if value == "" {
		t.Skipf("needs %s; run tests/pytest -k go_module", name)
	}
	return value
}

func TestAPeerPortIsNamedAsTheCause(t *testing.T) {
	ctx, endpoint := t.Context(), fixture(t, "TEST_PEER_ENDPOINT")
	client := connect(t, larder.Config{Endpoints: endpoint})
	for _, err := range []error{
		errorOf(client.Get(ctx, "key")),
		errorOf(client.Set(ctx, "key", nil)),
		errorOf(client.Watch(ctx, larder.WatchOptions{})),
	} {
		refused(t, err, larder.ErrUnreachable)
		mentions(t, err, endpoint)
		mentions(t, err, "peer port")
	}
}

func TestAClientCertificateAuthenticates(t *testing.T) {
	ctx, keys := t.Context(), fixture(t, "TEST_TLS_KEYS_DIR")
	incrementWith := func(files ...string) (int64, error) {
		config := larder.Config{Endpoints: fixture(t, "TEST_TLS_ENDPOINT"), KeysDir: t.TempDir()}
		for _, name := range files {
			content := must(os.ReadFile(filepath.Join(keys, name)))
			equal(t, os.WriteFile(filepath.Join(config.KeysDir, name), content, 0o600), nil)
		}
		return connect(t, config).Increment(ctx, t.Name(), 1)
	}
	refused(t, errorOf(incrementWith("ca.crt")), larder.Reason("UNAUTHENTICATED"))
	equal(t, must(incrementWith("ca.crt", "tls.crt", "tls.key")), int64(1))
}

func TestAWriteTakesOneCondition(t *testing.T) {
	t.Parallel()
	ctx, client := t.Context(), connect(t, larder.Config{})
	for _, other := range []larder.SetOption{larder.IfPresent, larder.IfVersion(7)} {
		_, err := client.Set(ctx, t.Name(), nil, larder.IfAbsent, other)
		refused(t, err, larder.ErrInvalid)
	}
}
