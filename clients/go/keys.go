package larder

import (
	"context"

	pb "larder.example/larder/larderpb"
)

// Get reads a string, by default with linearizable consistency: see [Client.WithReadOptions]. A
// missing key is no error: see [Item.Found].
func (c *Client) Get(ctx context.Context, key string) (Item, error) {
	request := &pb.GetRequest{Key: []byte(key), Keyspace: c.keyspace, Read: c.reads.encode()}
	reply, err := read(ctx, c, pb.CacheClient.Get, request)
	if err != nil {
		return Item{}, err
	}
	return itemOfGet(key, reply)
}

// Set writes a key, and returns its new version. Without [TTL] or [KeepTTL], the key never expires.
func (c *Client) Set(
	ctx context.Context, key string, value []byte, options ...SetOption,
) (version uint64, err error) {
	if err := checkOptions(options); err != nil {
		return 0, err
	}
	request := setRequest(c.keyspace, key, value, options)
	reply, err := write(ctx, c, c.calls.cache.Set, request, &request.Session)
	return reply.GetVersion(), err
}

// Delete deletes a key, and reports whether it existed.
func (c *Client) Delete(ctx context.Context, key string, options ...DeleteOption) (bool, error) {
	request := deleteRequest(c.keyspace, key, options)
	reply, err := write(ctx, c, c.calls.cache.Delete, request, &request.Session)
	return reply.GetDeleted(), err
}

// Increment adds delta to a counter, and returns the sum. A missing key counts as 0.
func (c *Client) Increment(
	ctx context.Context, key string, delta int64, options ...IncrementOption,
) (int64, error) {
	if err := checkOptions(options); err != nil {
		return 0, err
	}
	request := incrementRequest(c.keyspace, key, delta, options)
	reply, err := write(ctx, c, c.calls.cache.Increment, request, &request.Session)
	return reply.GetValue(), err
}

// DeletePrefix deletes all keys with a prefix. It is not atomic, and not exactly-once: a retry also
// deletes the keys that were written meanwhile. After an error, some keys may be gone.
func (c *Client) DeletePrefix(ctx context.Context, prefix string) error {
	request := &pb.DeletePrefixRequest{Prefix: []byte(prefix), Keyspace: c.keyspace}
	defer c.near.each(c.keyspaceName(), func(near *nearEntries) { near.changedPrefix(prefix) })
	deleting := call{channel: c.calls, deadline: c.deadline(ctx), isWrite: true}
	_, err := invoke(ctx, deleting, c.calls.cache.DeletePrefix, request)
	return err
}
