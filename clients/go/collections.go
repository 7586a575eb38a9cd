package larder

import (
	"maps"
	"slices"
	"time"

	pb "larder.example/larder/larderpb"
)

// HashKey is the key of a hash. Like those of [ListKey], [SetKey] and [SortedSetKey], its methods
// return operations for [Client.Do], [Client.Batch] and [Client.Txn].
//
// A missing key counts as empty, and a key that loses its last element is deleted. An edit keeps
// the key's TTL. If the key has another type, the operation fails with [ErrWrongType].
type HashKey string

func (k HashKey) collection() collection {
	return collection{string(k), pb.ElementsType_ELEMENTS_TYPE_HASH}
}

// Get reads all fields into [Item.Fields]. Only a scan reads a hash above 1 MiB.
func (k HashKey) Get() Op {
	op := Get(string(k))
	op.isHash = true
	return op
}

// Len counts the fields in [Result.Number].
func (k HashKey) Len() Op { return k.collection().count(indexes(0, -1)) }

// Set writes some fields. [Result.Number] counts the new ones.
func (k HashKey) Set(fields map[string][]byte) Op { return k.collection().add(ofFields(fields, 0)) }

// SetWithTTL is like Set, but these fields expire.
func (k HashKey) SetWithTTL(fields map[string][]byte, ttl time.Duration) Op {
	op := k.collection().add(ofFields(fields, ttl))
	op.err = checkDuration("the TTL", ttl)
	return op
}

// Remove deletes fields. [Result.Number] counts those that existed.
func (k HashKey) Remove(names ...string) Op {
	var elements []*pb.Element
	for _, name := range names {
		elements = append(elements, &pb.Element{Value: []byte(name)})
	}
	return k.collection().remove(elements)
}

// Replace writes the whole hash, with the options of [Client.Set].
func (k HashKey) Replace(fields map[string][]byte, options ...SetOption) Op {
	return k.collection().replace(ofFields(fields, 0), options)
}

// ListKey is the key of a list: see [HashKey]. Indexes count from 0, and negative ones from the
// end. A range includes both of its ends, so 0 to -1 is the whole list.
type ListKey string

func (k ListKey) collection() collection {
	return collection{string(k), pb.ElementsType_ELEMENTS_TYPE_LIST}
}

// Range reads elements into [Item.Elements].
func (k ListKey) Range(first, last int64) Op {
	return k.collection().read(indexes(first, last), RangeOptions{})
}

// Len counts the elements in [Result.Number].
func (k ListKey) Len() Op { return k.collection().count(indexes(0, -1)) }

// Append adds elements at the end. [Result.Number] is the new length.
func (k ListKey) Append(values ...[]byte) Op { return k.collection().add(ofValues(values)) }

// Prepend adds elements at the start, one after another. [Result.Number] is the new length.
func (k ListKey) Prepend(values ...[]byte) Op {
	edit := &pb.EditRequest_AddFirst{AddFirst: &pb.ElementList{Elements: ofValues(values)}}
	return k.collection().edit(len(values), func(r *pb.EditRequest) { r.Edit = edit })
}

// Trim removes the elements outside a range. [Result.Number] counts them.
func (k ListKey) Trim(first, last int64) Op {
	edit := &pb.EditRequest_Keep{Keep: &pb.Places{First: first, Last: last}}
	return k.collection().edit(0, func(r *pb.EditRequest) { r.Edit = edit })
}

// TakeFirst removes up to count elements from the start, and returns them in [Item.Elements].
func (k ListKey) TakeFirst(count int) Op { return k.collection().take(count, false, "") }

// TakeLast is like TakeFirst, from the end.
func (k ListKey) TakeLast(count int) Op { return k.collection().take(count, true, "") }

// TakeInto moves the first element to the end of another list, and returns it in [Item.Elements].
func (k ListKey) TakeInto(target ListKey) Op {
	op := k.collection().take(1, false, string(target))
	if target == "" {
		op.err = invalid("the target of TakeInto is empty; name a list")
	}
	return op
}

// Replace writes the whole list, with the options of [Client.Set].
func (k ListKey) Replace(values [][]byte, options ...SetOption) Op {
	return k.collection().replace(ofValues(values), options)
}

// SetKey is the key of a set: see [HashKey].
type SetKey string

func (k SetKey) collection() collection {
	return collection{string(k), pb.ElementsType_ELEMENTS_TYPE_SET}
}

// Members reads all members into [Item.Elements].
func (k SetKey) Members() Op { return k.collection().read(indexes(0, -1), RangeOptions{}) }

// Find reads those of the members that the set has into [Item.Elements].
func (k SetKey) Find(members ...[]byte) Op { return k.collection().find(members) }

// Len counts the members in [Result.Number].
func (k SetKey) Len() Op { return k.collection().count(indexes(0, -1)) }

// Add adds members. [Result.Number] counts the new ones.
func (k SetKey) Add(members ...[]byte) Op { return k.collection().add(ofValues(members)) }

// Remove removes members. [Result.Number] counts those that existed.
func (k SetKey) Remove(members ...[]byte) Op { return k.collection().remove(ofValues(members)) }

// Take removes up to count random members, and returns them in [Item.Elements].
func (k SetKey) Take(count int) Op { return k.collection().take(count, false, "") }

// Replace writes the whole set, with the options of [Client.Set].
func (k SetKey) Replace(members [][]byte, options ...SetOption) Op {
	return k.collection().replace(ofValues(members), options)
}

// SortedSetKey is the key of a sorted set: see [HashKey]. Ranks count from 0 at the lowest score,
// and negative ones from the end. A range includes both of its ends.
type SortedSetKey string

// RangeOptions orders and limits a range of a sorted set.
type RangeOptions struct {
	// Reverse begins with the highest score. Ranks then count from there.
	Reverse bool
	// Limit is the most members. 0 means all.
	Limit uint64
}

func (k SortedSetKey) collection() collection {
	return collection{string(k), pb.ElementsType_ELEMENTS_TYPE_SORTED_SET}
}

// Range reads members by rank into [Item.Elements].
func (k SortedSetKey) Range(first, last int64, options RangeOptions) Op {
	return k.collection().read(indexes(first, last), options)
}

// RangeByScore reads members by score into [Item.Elements].
func (k SortedSetKey) RangeByScore(lowest, highest float64, options RangeOptions) Op {
	return k.collection().read(scores(lowest, highest), options)
}

// Find reads those of the members that the set has into [Item.Elements], with their scores.
func (k SortedSetKey) Find(members ...[]byte) Op { return k.collection().find(members) }

// Rank reads a member's rank into [Result.Number]. Found is false if the set lacks the member.
func (k SortedSetKey) Rank(member []byte) Op { return k.collection().rank(member, false) }

// ReverseRank is like Rank, but counts from the highest score.
func (k SortedSetKey) ReverseRank(member []byte) Op { return k.collection().rank(member, true) }

// Len counts the members in [Result.Number].
func (k SortedSetKey) Len() Op { return k.collection().count(indexes(0, -1)) }

// CountByScore counts the members with these scores in [Result.Number].
func (k SortedSetKey) CountByScore(lowest, highest float64) Op {
	return k.collection().count(scores(lowest, highest))
}

// Add adds members, or sets their scores. [Result.Number] counts the new ones.
func (k SortedSetKey) Add(members ...Element) Op { return k.collection().add(ofMembers(members)) }

// AddScore adds delta to a member's score, and returns the member in [Item.Elements].
func (k SortedSetKey) AddScore(member []byte, delta float64) Op {
	edit := &pb.EditRequest_AddScore{AddScore: &pb.Element{Value: member, Score: delta}}
	return k.collection().edit(1, func(r *pb.EditRequest) { r.Edit = edit })
}

// Remove removes members. [Result.Number] counts those that existed.
func (k SortedSetKey) Remove(members ...[]byte) Op {
	return k.collection().remove(ofValues(members))
}

// RemoveRange removes members by rank. [Result.Number] counts them.
func (k SortedSetKey) RemoveRange(first, last int64) Op {
	return k.collection().removePart(indexes(first, last))
}

// RemoveByScore removes members by score. [Result.Number] counts them.
func (k SortedSetKey) RemoveByScore(lowest, highest float64) Op {
	return k.collection().removePart(scores(lowest, highest))
}

// TakeLowest removes up to count members with the lowest scores, and returns them in
// [Item.Elements].
func (k SortedSetKey) TakeLowest(count int) Op { return k.collection().take(count, false, "") }

// TakeHighest is like TakeLowest, for the highest scores.
func (k SortedSetKey) TakeHighest(count int) Op { return k.collection().take(count, true, "") }

// Replace writes the whole sorted set, with the options of [Client.Set].
func (k SortedSetKey) Replace(members []Element, options ...SetOption) Op {
	return k.collection().replace(ofMembers(members), options)
}

func ofValues(values [][]byte) (elements []*pb.Element) {
	for _, value := range values {
		elements = append(elements, &pb.Element{Value: value})
	}
	return elements
}

func ofMembers(members []Element) (elements []*pb.Element) {
	for _, member := range members {
		elements = append(elements, &pb.Element{Value: member.Value, Score: member.Score})
	}
	return elements
}

// ofFields sorts by name, because a hash keeps the order in which its fields were added.
func ofFields(fields map[string][]byte, ttl time.Duration) (elements []*pb.Element) {
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		field := &pb.Element{Name: []byte(name), Value: fields[name], Score: float64(millis(ttl))}
		elements = append(elements, field)
	}
	return elements
}
