package larder_test

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"larder.example/larder"
)

func words(text string) [][]byte { return bytes.Fields([]byte(text)) }

// step is an operation, and the summary of its result.
type step struct {
	op       larder.Op
	expected string
}

func summary(result larder.Result) string {
	var parts []string
	for _, element := range result.Elements {
		parts = append(parts, string(element.Value))
	}
	switch {
	case result.Err != nil:
		return string(result.Err.(*larder.Error).Reason)
	case parts != nil:
		return strings.Join(parts, " ")
	case result.Fields != nil:
		return fmt.Sprintf("%s", result.Fields)
	case result.Value != nil:
		return string(result.Value)
	}
	return fmt.Sprint(result.Found, " ", result.Number)
}

func steps(prefix string) []step {
	list, done := larder.ListKey(prefix+"list"), larder.ListKey(prefix+"done")
	set, ranking := larder.SetKey(prefix+"set"), larder.SortedSetKey(prefix+"ranking")
	hash, all, text := larder.HashKey(prefix+"hash"), larder.RangeOptions{}, prefix+"text"
	a, b, c := []byte("a"), []byte("b"), []byte("c")
	members := []larder.Element{{Value: a, Score: 3}, {Value: b, Score: 1}, {Value: c, Score: 2}}
	return []step{
		{list.TakeFirst(1), "false 0"},
		{list.Append(words("c d e f g")...), "true 5"},
		{list.Prepend(b, a), "true 7"},
		{list.Trim(0, -2), "true 1"},
		{list.TakeFirst(2), "a b"},
		{list.TakeLast(1), "f"},
		{list.TakeInto(done), "c"},
		{list.Len(), "true 2"},
		{larder.Copy(string(list), prefix+"copy"), "true 1"},
		{larder.Move(string(done), string(list)), "true 1"},
		{larder.Move(string(done), string(list)), "false 0"},
		{list.Range(0, -1), "c"},
		{list.Replace(words("x y"), larder.TTL(time.Hour)), "false 0"},
		{list.Range(-1, -1), "y"},

		{set.Replace(words("a")), "false 0"},
		{set.Add(a, b), "true 1"},
		{set.Find(b, c), "b"},
		{set.Remove(b, c), "true 1"},
		{set.Members(), "a"},
		{set.Take(5), "a"},
		{set.Len(), "false 0"},

		{ranking.Add(members...), "true 3"},
		{ranking.Rank(b), "true 0"},
		{ranking.ReverseRank(b), "true 2"},
		{ranking.Rank([]byte("z")), "false 0"},
		{ranking.AddScore(b, 9), "b"},
		{ranking.Range(0, -1, all), "c a b"},
		{ranking.RangeByScore(3, math.Inf(1), larder.RangeOptions{Reverse: true, Limit: 1}), "b"},
		{ranking.CountByScore(2, 3), "true 2"},
		{ranking.TakeHighest(1), "b"},
		{ranking.TakeLowest(1), "c"},
		{ranking.Replace(members), "false 0"},
		{ranking.RemoveRange(0, 0), "true 1"},
		{ranking.RemoveByScore(3, 3), "true 1"},
		{ranking.Find(a, c), "c"},
		{ranking.Remove(c), "true 1"},
		{ranking.Len(), "false 0"},

		{hash.Replace(map[string][]byte{"x": a}), "false 0"},
		{hash.Set(map[string][]byte{"x": b, "y": b}), "true 1"},
		{hash.SetWithTTL(map[string][]byte{"z": c}, time.Hour), "true 1"},
		{hash.Remove("y", "missing"), "true 1"},
		{hash.Len(), "true 2"},
		{hash.Get(), "map[x:b z:c]"},

		{larder.Touch(text, larder.RemoveTTL), "false 0"},
		{larder.Set(text, a), "false 0"},
		{larder.GetAndTouch(text, larder.TTL(time.Hour)), "a"},
		{larder.Touch(string(hash), larder.TTL(time.Hour)), "true 0"},
	}
}

func TestOperationsAloneInABatchAndInATransaction(t *testing.T) {
	t.Parallel()
	ctx, direct := t.Context(), connect(t, larder.Config{})
	// The front loses every other reply to a write.
	var mutex sync.Mutex
	isLost := false
	front := newFront(t, nil, func(_ context.Context, method string) error {
		mutex.Lock()
		defer mutex.Unlock()
		if method == "Get" || method == "Look" {
			return nil
		}
		if isLost = !isLost; isLost {
			return status.Error(codes.Unavailable, "the reply is lost")
		}
		return nil
	})
	lossy := connect(t, larder.Config{Endpoints: front.endpoint})
	for name, run := range map[string]func([]larder.Op) []larder.Result{
		"alone": func(ops []larder.Op) (results []larder.Result) {
			for _, op := range ops {
				results = append(results, must(lossy.Do(ctx, op)))
			}
			return results
		},
		"batch": func(ops []larder.Op) []larder.Result { return lossy.Batch(ctx, ops...) },
		"txn": func(ops []larder.Op) []larder.Result {
			return must(lossy.Txn(ctx, larder.Txn{Then: ops})).Results
		},
	} {
		var ops []larder.Op
		steps := steps(t.Name() + name)
		for _, step := range steps {
			ops = append(ops, step.op)
		}
		for index, result := range run(ops) {
			if found, expected := summary(result), steps[index].expected; found != expected {
				t.Errorf("%s, step %d: found %q, expected %q", name, index, found, expected)
			}
		}
	}
	hash, text := t.Name()+"alonehash", t.Name()+"alonetext"
	refused(t, direct.Batch(ctx, larder.Get(hash))[0].Err, larder.ErrWrongType)
	refused(t, errorOf(direct.Do(ctx, larder.HashKey(text).Get())), larder.ErrWrongType)
	refused(t, errorOf(direct.Do(ctx, larder.ListKey(text).Append(nil))), larder.ErrWrongType)
}

func TestCarelessOperationsAreRefused(t *testing.T) {
	t.Parallel()
	client, list := connect(t, larder.Config{}), larder.ListKey(t.Name())
	for _, op := range []larder.Op{
		{}, list.TakeFirst(0), list.TakeInto(""), larder.Touch("key", nil),
		larder.Touch("key", larder.TTL(300)), larder.Touch("key", larder.ExtendTTL(300)),
		larder.HashKey("key").SetWithTTL(nil, 300),
	} {
		refused(t, errorOf(client.Do(t.Context(), op)), larder.ErrInvalid)
	}
}

func TestTouchChangesOnlyTheTTL(t *testing.T) {
	t.Parallel()
	ctx, client, key := t.Context(), connect(t, larder.Config{}), t.Name()
	version := must(client.Set(ctx, key, nil))
	hours := func(item larder.Item, err error) float64 {
		return math.Ceil(must(item, err).TTL.Hours())
	}
	equal(t, hours(client.Touch(ctx, key, larder.TTL(time.Hour))), 1.0)
	equal(t, hours(client.Touch(ctx, key, larder.ExtendTTL(time.Hour))), 2.0)
	item := must(client.GetAndTouch(ctx, key, larder.RemoveTTL))
	equal(t, []any{item.TTL, item.Version}, []any{time.Duration(0), version})
}

func TestScansAndWatchesHaveTypedItems(t *testing.T) {
	t.Parallel()
	ctx, client, prefix := t.Context(), connect(t, larder.Config{}), t.Name()
	// The list and the large hash span several responses.
	large := make([]byte, 600_000)
	for _, result := range client.Batch(ctx,
		larder.HashKey(prefix+"1").Set(map[string][]byte{"a": nil}),
		larder.HashKey(prefix+"2").Set(map[string][]byte{"a": large, "b": large}),
		larder.ListKey(prefix+"3").Append(large, large, large),
		larder.SetKey(prefix+"4").Add(nil),
		larder.SortedSetKey(prefix+"5").Add(larder.Element{}),
		larder.Set(prefix+"6", nil),
	) {
		equal(t, result.Err, nil)
	}
	describe := func(item larder.Item) string {
		return fmt.Sprint(item.Type, ":", len(item.Fields)+len(item.Elements), " ")
	}
	scan := func(keysOnly bool) (found string) {
		options := larder.ScanOptions{Prefix: prefix, KeysOnly: keysOnly}
		for item, err := range client.Scan(ctx, options) {
			found += describe(must(item, err))
		}
		return found
	}
	equal(t, scan(false), "hash:1 hash:2 list:3 set:1 zset:1 string:0 ")
	equal(t, scan(true), "hash:0 hash:0 list:0 set:0 zset:0 string:0 ")
	found, present := "", larder.WatchOptions{Prefix: prefix, Present: true}
	for change, err := range must(client.Watch(ctx, present)) {
		if found += describe(must(change, err).Item); change.Key == prefix+"6" {
			break
		}
	}
	equal(t, found, "hash:1 "+strings.Repeat("collection:0 ", 4)+"string:0 ")
}
