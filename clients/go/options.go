package larder

import (
	"time"

	pb "larder.example/larder/larderpb"
)

// SetOption is [TTL], [KeepTTL], [IfAbsent], [IfPresent] or [IfVersion].
type SetOption interface{ applyToSet(*pb.SetRequest) }

// DeleteOption is [IfVersion].
type DeleteOption interface{ applyToDelete(*pb.DeleteRequest) }

// IncrementOption is [TTL].
type IncrementOption interface{ applyToIncrement(*pb.IncrementRequest) }

// TTL lets the key expire, as in TTL(5*time.Minute). Below 1 ms, the write fails with [ErrInvalid].
// An increment applies the TTL only to a key that it creates.
type TTL time.Duration

// IfVersion fails the write with [ErrConditionFailed] unless the key has this version. In a set,
// version 0 means that the key is absent, as in [Item].
type IfVersion uint64

type setFlag int

const (
	// KeepTTL keeps the expiry time of an existing key.
	KeepTTL setFlag = iota
	// IfAbsent fails the write with [ErrConditionFailed] if the key exists.
	IfAbsent
	// IfPresent fails the write with [ErrConditionFailed] if the key is missing.
	IfPresent
)

// fillToken makes a set the end of a lease of GetOrLoad.
type fillToken uint64

func (ttl TTL) millis() *int64 {
	value := millis(time.Duration(ttl))
	return &value
}

func (ttl TTL) applyToSet(request *pb.SetRequest) { request.TtlMs = ttl.millis() }

func (ttl TTL) applyToIncrement(request *pb.IncrementRequest) { request.TtlMs = ttl.millis() }

func (version IfVersion) applyToSet(request *pb.SetRequest) {
	if version == 0 {
		IfAbsent.applyToSet(request)
		return
	}
	condition := &pb.Condition_IfVersion{IfVersion: uint64(version)}
	request.Condition = &pb.Condition{Condition: condition}
}

func (version IfVersion) applyToDelete(request *pb.DeleteRequest) {
	request.IfVersion = uint64(version)
	if version == 0 {
		// On the wire, 0 would delete any version. No key reaches this one.
		request.IfVersion = 1<<63 - 1
	}
}

func (flag setFlag) applyToSet(request *pb.SetRequest) {
	switch flag {
	case KeepTTL:
		request.KeepTtl = true
	case IfAbsent:
		request.Condition = &pb.Condition{Condition: &pb.Condition_IfAbsent{IfAbsent: true}}
	case IfPresent:
		request.Condition = &pb.Condition{Condition: &pb.Condition_IfPresent{IfPresent: true}}
	}
}

func (token fillToken) applyToSet(request *pb.SetRequest) {
	request.Condition = &pb.Condition{Condition: &pb.Condition_FillToken{FillToken: uint64(token)}}
}

func isCondition(option any) bool {
	_, isVersion := option.(IfVersion)
	return isVersion || option == IfAbsent || option == IfPresent
}

func checkOptions[Option any](options []Option) error {
	var condition any
	for _, option := range options {
		var err error
		if option := any(option); isCondition(option) {
			if condition != nil && condition != option {
				return invalid("the write has several conditions; pass only one of IfAbsent, " +
					"IfPresent and IfVersion")
			}
			condition = option
		}
		switch option := any(option).(type) {
		case nil:
			err = invalid("an option is nil; pass one such as TTL(time.Minute)")
		case TTL:
			err = checkDuration("the TTL", time.Duration(option))
		case ExtendTTL:
			err = checkDuration("the extension of the TTL", time.Duration(option))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func setRequest(keyspace, key string, value []byte, options []SetOption) *pb.SetRequest {
	request := &pb.SetRequest{Keyspace: keyspace, Key: []byte(key), Value: value}
	for _, option := range options {
		option.applyToSet(request)
	}
	return request
}

func deleteRequest(keyspace, key string, options []DeleteOption) *pb.DeleteRequest {
	request := &pb.DeleteRequest{Keyspace: keyspace, Key: []byte(key)}
	for _, option := range options {
		option.applyToDelete(request)
	}
	return request
}

func incrementRequest(
	keyspace, key string, delta int64, options []IncrementOption,
) *pb.IncrementRequest {
	request := &pb.IncrementRequest{Keyspace: keyspace, Key: []byte(key), Delta: delta}
	for _, option := range options {
		option.applyToIncrement(request)
	}
	return request
}
