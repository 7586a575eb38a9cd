package larder

import (
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	pb "larder.example/larder/larderpb"
)

// Type is the type of a key's value. A missing key has the empty type.
type Type string

// The types have the names of the Redis command TYPE.
const (
	TypeString    Type = "string"
	TypeHash      Type = "hash"
	TypeList      Type = "list"
	TypeSet       Type = "set"
	TypeSortedSet Type = "zset"
	TypeStream    Type = "stream"
	// TypeCollection is how a watch reports a list, a set, a sorted set, a stream, or a hash above
	// 1 MiB. The item has no elements.
	TypeCollection Type = "collection"
)

var elementTypes = map[pb.ElementsType]Type{
	pb.ElementsType_ELEMENTS_TYPE_HASH:       TypeHash,
	pb.ElementsType_ELEMENTS_TYPE_LIST:       TypeList,
	pb.ElementsType_ELEMENTS_TYPE_SET:        TypeSet,
	pb.ElementsType_ELEMENTS_TYPE_SORTED_SET: TypeSortedSet,
	pb.ElementsType_ELEMENTS_TYPE_STREAM:     TypeStream,
}

// Item is the state of a key.
type Item struct {
	Key   string
	Found bool
	// Value is the content of a string.
	Value []byte
	// Version is the revision of the value's last change.
	Version uint64
	// TTL is the time until the key expires, or 0 if it never does.
	TTL  time.Duration
	Type Type
	// Fields is the content of a hash.
	Fields map[string][]byte
	// Elements is the content of a list, a set, a sorted set or a stream.
	Elements []Element
}

// Element is an element of a list, or a member of a set or a sorted set.
type Element struct {
	Value []byte
	// Score has a meaning only in a sorted set.
	Score float64
}

func itemOfGet(key string, reply *pb.GetResponse) (Item, error) {
	return typedItem(key, reply, TypeString)
}

// typedItem fails if the key exists with another type.
func typedItem(key string, reply *pb.GetResponse, expected Type) (Item, error) {
	if !reply.Found {
		return Item{Key: key}, nil
	}
	item := Item{
		Key: key, Found: true, Version: reply.Version, TTL: duration(reply.GetTtlMs()),
		Type: TypeString, Value: reply.Value,
	}
	item.addHash(reply.Hash)
	if item.Type != expected {
		return Item{Key: key}, &Error{
			Code: codes.FailedPrecondition, Reason: ErrWrongType, Applied: No,
			Message: fmt.Sprintf("the key holds a %s; read a string with Get, and a hash with "+
				"HashKey.Get", item.Type),
		}
	}
	return item, nil
}

func itemOfEntry(entry *pb.Entry) Item {
	if entry.GetVersion() == 0 {
		return Item{Key: string(entry.GetKey())}
	}
	item := Item{
		Key: string(entry.Key), Found: true, Version: entry.Version,
		TTL: duration(entry.GetTtlMs()), Type: TypeString, Value: entry.Value,
	}
	item.addHash(entry.Hash)
	item.addElements(entry.Elements)
	return item
}

func (item *Item) addHash(hash *pb.Hash) {
	if hash == nil {
		return
	}
	item.Type = TypeHash
	for _, field := range hash.Fields {
		item.addField(field.Name, field.Value)
	}
}

func (item *Item) addElements(elements *pb.Elements) {
	if elements == nil {
		return
	}
	if item.Type = elementTypes[elements.Type]; item.Type != TypeHash {
		item.Elements = append(item.Elements, decodeElements(elements.Elements)...)
		return
	}
	for _, field := range elements.Elements {
		item.addField(field.Name, field.Value)
	}
}

func (item *Item) addField(name, value []byte) {
	if item.Fields == nil {
		item.Fields = map[string][]byte{}
	}
	item.Fields[string(name)] = value
}

func decodeElements(encoded []*pb.Element) (elements []Element) {
	for _, element := range encoded {
		elements = append(elements, Element{element.Value, element.Score})
	}
	return elements
}

func duration(millis int64) time.Duration { return time.Duration(millis) * time.Millisecond }
