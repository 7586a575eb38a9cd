package larder

import (
	"context"
	"iter"

	pb "larder.example/larder/larderpb"
)

// ScanOptions selects the keys of a scan. The zero value selects all keys.
type ScanOptions struct {
	Prefix string
	// After skips the keys up to this one, inclusive. It continues an interrupted scan.
	After    string
	Limit    uint64
	Reverse  bool
	KeysOnly bool
}

// Scan yields keys in byte order, all as of one revision (in a spread keyspace, one revision for
// each partition). If the node fails midway, the last element is an error.
//
// An item has the whole content of its key, whatever its [Item.Type]. KeysOnly omits the content.
func (c *Client) Scan(ctx context.Context, options ScanOptions) iter.Seq2[Item, error] {
	request := &pb.ScanRequest{
		Keyspace: c.keyspace, Prefix: []byte(options.Prefix), StartAfter: []byte(options.After),
		Limit: options.Limit, Reverse: options.Reverse, KeysOnly: options.KeysOnly,
		Elements: true, Read: c.reads.encode(),
	}
	channels := c.waits
	if c.reads.Consistency == Local {
		channels = c.local
	}
	return func(yield func(Item, error) bool) {
		if err := c.reads.check(); err != nil {
			yield(Item{}, err)
			return
		}
		chunks, chunk, err := openStream(ctx, c, channels, pb.CacheClient.Scan, request)
		if err != nil {
			yield(Item{}, err)
			return
		}
		defer chunks.cancel()
		item, isPartial := Item{}, false
		for {
			for _, entry := range chunk.Entries {
				if isPartial {
					item.addElements(entry.Elements)
				} else {
					item = itemOfEntry(entry)
				}
				if isPartial = entry.Continues; !isPartial && !yield(item, nil) {
					return
				}
			}
			if chunk.Done {
				return
			}
			if chunk, err = chunks.receive(c.timeout); err != nil {
				failure := classify(err, false)
				failure.Message = "the scan was interrupted: " + failure.Message
				failure.cause = ctx.Err()
				yield(Item{}, failure)
				return
			}
		}
	}
}
