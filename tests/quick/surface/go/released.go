// Package surface uses every exported name of the released Go client, with its exact type.
//
// If it no longer compiles, neither do the programs of users. Lines may be added, but none may be
// changed or removed. tests/compat/clients/go_module.py compiles it. The stubs in larderpb follow
// from the proto files, which released.txt covers.
package surface

import (
	"context"
	"iter"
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
