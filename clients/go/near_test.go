package larder_test

import (
	"testing"
	"time"

	"larder.example/larder"
)

// The shared scenarios have the writes that all libraries know.
func TestANearCacheSeesMovesAndDeletedPrefixes(t *testing.T) {
	t.Parallel()
	ctx, client, from, to := t.Context(), connect(t, larder.Config{}), t.Name()+"1", t.Name()+"2"
	options := larder.NearOptions{Prefix: t.Name(), MaxStaleness: time.Hour}
	near := must(client.NearCache(ctx, options))
	defer near.Close()
	value := func(key string) string { return string(must(near.Get(ctx, key)).Value) }
	values := func() []string { return []string{value(from), value(to)} }
	must(client.Set(ctx, from, []byte("x")))
	equal(t, values(), []string{"x", ""})
	// A caller may change its copy.
	clear(must(near.Get(ctx, from)).Value)
	equal(t, values(), []string{"x", ""})
	must(client.Do(ctx, larder.Move(from, to)))
	equal(t, values(), []string{"", "x"})
	equal(t, client.DeletePrefix(ctx, t.Name()), nil)
	equal(t, values(), []string{"", ""})
}
