// Package surface uses every exported name of the released Go client, with its exact type.
//
// If it no longer compiles, neither do the programs of users. Lines may be added, but none may be
// changed or removed. tests/compat/clients/go_module.py compiles it. The stubs in larderpb follow
// from the proto files, which released.txt covers.
package surface

import (
	"context"
	"iter"
	"log/slog"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	. "larder.example/larder"
	pb "larder.example/larder/larderpb"
)

type ctx = context.Context

// is compiles only if the value has exactly this type.
func is[T any](*T) {}

func of[T any](value T) *T { return &value }

func isComparable[T comparable]() {}

func _(config Config, c *Client) {
	is[func() (*Client, error)](of(Connect))
	is[func() (*Client, error)](of(config.Connect))
	is[string](&config.Endpoints)
	is[string](&config.Keyspace)
	is[string](&config.KeysDir)
	is[string](&config.TLSName)
	is[string](&config.Token)
	is[bool](&config.Plaintext)
	is[time.Duration](&config.Timeout)
	is[time.Duration](&config.SessionIdle)
	is[func(string) *Client](of(c.Keyspace))
	is[func() grpc.ClientConnInterface](of(c.Conn))
	is[func() error](of(c.Close))
	isComparable[Config]()
}

func _(c *Client, item Item) {
	is[func(ctx, string) (Item, error)](of(c.Get))
	is[func(ctx, string, []byte, ...SetOption) (uint64, error)](of(c.Set))
	is[func(ctx, string, ...DeleteOption) (bool, error)](of(c.Delete))
	is[func(ctx, string, int64, ...IncrementOption) (int64, error)](of(c.Increment))
	is[func(ctx, string) error](of(c.DeletePrefix))
	is[string](&item.Key)
	is[bool](&item.Found)
	is[[]byte](&item.Value)
	is[uint64](&item.Version)
	is[time.Duration](&item.TTL)
	const _, _, _ = KeepTTL, IfAbsent, IfPresent
	_ = []SetOption{TTL(time.Hour), KeepTTL, IfAbsent, IfPresent, IfVersion(1<<64 - 1)}
	_ = []DeleteOption{IfVersion(1)}
	_ = []IncrementOption{TTL(time.Hour)}
}

func _(c *Client, result Result, txn Txn, outcome TxnResult) {
	is[func(string) Op](of(Get))
	is[func(string, []byte, ...SetOption) Op](of(Set))
	is[func(string, ...DeleteOption) Op](of(Delete))
	is[func(string, int64, ...IncrementOption) Op](of(Increment))
	is[func(ctx, ...Op) []Result](of(c.Batch))
	is[Item](&result.Item)
	is[[]byte](&result.Value)
	is[int64](&result.Sum)
	is[error](&result.Err)

	is[func(ctx, Txn) (TxnResult, error)](of(c.Txn))
	is[[]Compare](&txn.If)
	is[[]Op](&txn.Then)
	is[[]Op](&txn.Else)
	is[bool](&outcome.Succeeded)
	is[[]Result](&outcome.Results)
	is[func(string) Compare](of(Exists))
	is[func(string) Compare](of(Absent))
	is[func(string, Relation, []byte) Compare](of(Value))
	is[func(string, Relation, uint64) Compare](of(Version))
	const _, _, _, _ Relation = Equal, NotEqual, Less, Greater
	isComparable[Compare]()
}

func _(c *Client, scan ScanOptions, watch WatchOptions, change Change) {
	is[func(ctx, ScanOptions) iter.Seq2[Item, error]](of(c.Scan))
	is[string](&scan.Prefix)
	is[string](&scan.After)
	is[uint64](&scan.Limit)
	is[bool](&scan.Reverse)
	is[bool](&scan.KeysOnly)
	isComparable[ScanOptions]()

	is[func(ctx, WatchOptions) (iter.Seq2[Change, error], error)](of(c.Watch))
	is[string](&watch.Prefix)
	is[string](&watch.Key)
	is[*Position](&watch.After)
	is[bool](&watch.Present)
	is[bool](&watch.Previous)
	isComparable[WatchOptions]()
	is[Item](&change.Item)
	is[[]byte](&change.Value)
	is[string](&change.Reason)
	is[Item](&change.Previous)
	is[*pb.WatchPosition](&change.Position)
}

func _(c *Client, lock *Lock, load LoadOptions) {
	is[func(ctx, string, time.Duration) (*Lock, error)](of(c.Lock))
	is[func(ctx, string, time.Duration) (*Lock, error)](of(c.TryLock))
	is[func() uint64](of(lock.Token))
	is[func() <-chan struct{}](of(lock.Lost))
	is[func() Compare](of(lock.Held))
	is[func(ctx) error](of(lock.Unlock))

	is[func(ctx, string, LoadOptions, func(ctx) ([]byte, error)) ([]byte, error)](of(c.GetOrLoad))
	is[time.Duration](&load.TTL)
	is[time.Duration](&load.Lease)
	is[time.Duration](&load.Refresh)
	isComparable[LoadOptions]()
}

func _(failure *Error) {
	is[func(error) Applied](of(WasApplied))
	is[codes.Code](&failure.Code)
	is[Reason](&failure.Reason)
	is[Applied](&failure.Applied)
	is[string](&failure.Message)
	is[func() string](of(failure.Error))
	is[func(error) bool](of(failure.Is))
	is[func() error](of(failure.Unwrap))
	is[func() string](of(Reason("").Error))
	// A constant with another value makes a duplicate key.
	_ = map[bool]int{false: 0, No == Applied("NO") && Yes == Applied("YES") &&
		Unknown == Applied("UNKNOWN") &&
		ErrConditionFailed == Reason("CONDITION_FAILED") &&
		ErrHeld == Reason("HELD") &&
		ErrNotHeld == Reason("NOT_HELD") &&
		ErrNoRoom == Reason("NO_ROOM") &&
		ErrNoKeyspace == Reason("NO_KEYSPACE") &&
		ErrWrongType == Reason("WRONG_TYPE") &&
		ErrCrossSlot == Reason("CROSS_SLOT") &&
		ErrCompacted == Reason("COMPACTED") &&
		ErrOutcomeUnknown == Reason("OUTCOME_UNKNOWN") &&
		ErrUnreachable == Reason("UNREACHABLE") &&
		ErrInvalid == Reason("INVALID"): 1}
}

func _(config Config, c *Client, read ReadOptions, change Change) {
	is[func(...grpc.DialOption) (*Client, error)](of(config.ConnectWith))
	is[*slog.Logger](&config.Logger)
	is[bool](&change.PreviousOmitted)

	is[func(ReadOptions) *Client](of(c.WithReadOptions))
	is[Consistency](&read.Consistency)
	is[uint64](&read.MinRevision)
	is[time.Duration](&read.MaxStaleness)
	const _, _, _ Consistency = Linearizable, LeaderLease, Local
	isComparable[ReadOptions]()

	is[func(ctx, string, TTLChange) (Item, error)](of(c.Touch))
	is[func(ctx, string, TTLChange) (Item, error)](of(c.GetAndTouch))
	is[func(string, TTLChange) Op](of(Touch))
	is[func(string, TTLChange) Op](of(GetAndTouch))
	const _ = RemoveTTL
	_ = []TTLChange{TTL(time.Hour), ExtendTTL(time.Hour), RemoveTTL}
}

func _(c *Client, item Item, element Element, result Result) {
	is[func(ctx, Op) (Result, error)](of(c.Do))
	is[func(string, string) Op](of(Copy))
	is[func(string, string) Op](of(Move))
	is[int64](&result.Number)
	is[Type](&item.Type)
	is[map[string][]byte](&item.Fields)
	is[[]Element](&item.Elements)
	is[[]byte](&element.Value)
	is[float64](&element.Score)
	_ = map[bool]int{false: 0, TypeString == Type("string") &&
		TypeHash == Type("hash") &&
		TypeList == Type("list") &&
		TypeSet == Type("set") &&
		TypeSortedSet == Type("zset") &&
		TypeStream == Type("stream") &&
		TypeCollection == Type("collection"): 1}
}

func _() {
	const hash HashKey = "key"
	is[func() Op](of(hash.Get))
	is[func() Op](of(hash.Len))
	is[func(...string) Op](of(hash.Remove))
	is[func(map[string][]byte, ...SetOption) Op](of(hash.Replace))
	is[func(map[string][]byte) Op](of(hash.Set))
	is[func(map[string][]byte, time.Duration) Op](of(hash.SetWithTTL))

	const list ListKey = "key"
	is[func(...[]byte) Op](of(list.Append))
	is[func() Op](of(list.Len))
	is[func(...[]byte) Op](of(list.Prepend))
	is[func(int64, int64) Op](of(list.Range))
	is[func([][]byte, ...SetOption) Op](of(list.Replace))
	is[func(int) Op](of(list.TakeFirst))
	is[func(ListKey) Op](of(list.TakeInto))
	is[func(int) Op](of(list.TakeLast))
	is[func(int64, int64) Op](of(list.Trim))

	const set SetKey = "key"
	is[func(...[]byte) Op](of(set.Add))
	is[func(...[]byte) Op](of(set.Find))
	is[func() Op](of(set.Len))
	is[func() Op](of(set.Members))
	is[func(...[]byte) Op](of(set.Remove))
	is[func([][]byte, ...SetOption) Op](of(set.Replace))
	is[func(int) Op](of(set.Take))
}

func _(options RangeOptions) {
	const sorted SortedSetKey = "key"
	is[func(...Element) Op](of(sorted.Add))
	is[func([]byte, float64) Op](of(sorted.AddScore))
	is[func(float64, float64) Op](of(sorted.CountByScore))
	is[func(...[]byte) Op](of(sorted.Find))
	is[func() Op](of(sorted.Len))
	is[func(int64, int64, RangeOptions) Op](of(sorted.Range))
	is[func(float64, float64, RangeOptions) Op](of(sorted.RangeByScore))
	is[func([]byte) Op](of(sorted.Rank))
	is[func(...[]byte) Op](of(sorted.Remove))
	is[func(float64, float64) Op](of(sorted.RemoveByScore))
	is[func(int64, int64) Op](of(sorted.RemoveRange))
	is[func([]Element, ...SetOption) Op](of(sorted.Replace))
	is[func([]byte) Op](of(sorted.ReverseRank))
	is[func(int) Op](of(sorted.TakeHighest))
	is[func(int) Op](of(sorted.TakeLowest))
	is[bool](&options.Reverse)
	is[uint64](&options.Limit)
	isComparable[RangeOptions]()
}

func _(c *Client, load LoadOptions, stats LoadStats) {
	type values = map[string][]byte
	type loader = func(ctx, []string) (values, error)
	is[func(ctx, []string, LoadOptions, loader) (values, error)](of(c.GetOrLoadMany))
	is[bool](&load.FailOpen)
	is[time.Duration](&load.MaxWait)
	_ = map[bool]int{false: 0, ErrMaxWait == Reason("MAX_WAIT") &&
		ErrLoadAborted == Reason("LOAD_ABORTED"): 1}

	is[func() LoadStats](of(c.Stats))
	is[uint64](&stats.Hits)
	is[uint64](&stats.Misses)
	is[uint64](&stats.Loads)
	is[uint64](&stats.LoadErrors)
	isComparable[LoadStats]()
}

func _(c *Client, near *NearCache, options NearOptions, stats NearStats) {
	is[func(ctx, NearOptions) (*NearCache, error)](of(c.NearCache))
	is[string](&options.Prefix)
	is[int](&options.Capacity)
	is[time.Duration](&options.MaxStaleness)
	isComparable[NearOptions]()

	is[func(ctx, string) (Item, error)](of(near.Get))
	is[func()](of(near.Close))
	is[func() NearStats](of(near.Stats))
	is[uint64](&stats.Hits)
	is[uint64](&stats.Misses)
	is[int](&stats.Bytes)
	isComparable[NearStats]()
}
