package larder_test

import (
	"context"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/codes"

	"larder.example/larder"
	pb "larder.example/larder/larderpb"
)

// push appends to a list through the stubs.
func push(t *testing.T, client *larder.Client, key string) {
	must(pb.NewCacheClient(client.Conn()).Edit(t.Context(), &pb.EditRequest{
		Key: []byte(key), Type: pb.ElementsType_ELEMENTS_TYPE_LIST,
		Edit: &pb.EditRequest_Add{Add: &pb.ElementList{Elements: []*pb.Element{{}}}},
	}))
}

func TestAWriteToAListIsNoDeletion(t *testing.T) {
	t.Parallel()
	client := connect(t, larder.Config{})
	changes := must(client.Watch(t.Context(), larder.WatchOptions{Key: t.Name()}))
	push(t, client, t.Name())
	change := must(first(changes))
	equal(t, []any{change.Reason, change.Found}, []any{"elements", true})
}

func TestAListDoesNotFailAScan(t *testing.T) {
	t.Parallel()
	client := connect(t, larder.Config{})
	push(t, client, t.Name())
	for item, err := range client.Scan(t.Context(), larder.ScanOptions{Prefix: t.Name()}) {
		equal(t, []any{item.Key, err}, []any{t.Name(), nil})
	}
}

func TestAWatchOutlastsTheRotationOfItsToken(t *testing.T) {
	t.Parallel()
	keys, direct := t.TempDir(), connect(t, larder.Config{})
	var accepted atomic.Value
	rotate := func(token string) {
		accepted.Store("Bearer " + token)
		equal(t, os.WriteFile(filepath.Join(keys, "token"), []byte(token), 0o600), nil)
	}
	authenticate := func(ctx context.Context, _ string) error {
		if header(ctx, "authorization") != accepted.Load() {
			return nodeError(codes.Unauthenticated, "UNAUTHENTICATED")
		}
		return nil
	}
	rotate("old")
	front := newFront(t, authenticate, authenticate)
	client := connect(t, larder.Config{Endpoints: front.endpoint, KeysDir: keys, Plaintext: true})
	changes := must(client.Watch(t.Context(), larder.WatchOptions{Key: t.Name()}))
	rotate("new")
	must(direct.Set(t.Context(), t.Name(), []byte("after")))
	change, err := first(changes)
	equal(t, []any{string(change.Value), err}, []any{"after", nil})
	// The client has just read the file, and the nodes refuse that token already.
	rotate("newest")
	must(client.Get(t.Context(), t.Name()))
}
