package larder

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"sync"
	"time"

	pb "larder.example/larder/larderpb"
)

const (
	leastStaleness = 40 * time.Millisecond
	// marksPerStaleness is how often a near cache in use reads a mark within its MaxStaleness.
	marksPerStaleness = 4
	// spreadPause follows a watch that a spread keyspace refuses. Only an operator can change that.
	spreadPause = 10 * time.Second
)

// NearOptions holds the settings of [Client.NearCache].
type NearOptions struct {
	// Prefix selects the keys to keep. Others are read from the cluster. In a spread keyspace, it
	// needs a whole hash tag, such as "{user7}:".
	Prefix string
	// Capacity is the most bytes of keys and values. The default is 64 MiB.
	Capacity int
	// MaxStaleness bounds the age of a value: it includes every write that was acknowledged this
	// long ago. The default is 1 s, and the minimum 40 ms.
	MaxStaleness time.Duration
}

// NearStats says how often a near cache could answer.
type NearStats struct {
	// Hits counts the reads that needed no network, and Misses those that went to the cluster.
	Hits, Misses uint64
	// Bytes is the counted size of the keys and values.
	Bytes int
}

// NearCache keeps the values of a keyspace in this process. It is safe for concurrent use.
type NearCache struct {
	client  *Client
	options NearOptions
	entries *nearEntries
	stop    context.CancelFunc
}

// nearCaches lets a client read its own writes from its near caches.
type nearCaches struct{ all sync.Map }

func (n *nearCaches) each(keyspace string, visit func(*nearEntries)) {
	for entries, name := range n.all.Range {
		if name == keyspace {
			visit(entries.(*nearEntries))
		}
	}
}

func (c *Client) wrote(keys ...string) {
	c.near.each(c.keyspaceName(), func(entries *nearEntries) { entries.changed(keys...) })
}

// NearCache returns a cache in this process, so that most reads need no network. A value includes
// every write of this client, and every other one after [NearOptions.MaxStaleness].
//
// The context limits only the start. The cache lasts until its Close, or that of the client.
func (c *Client) NearCache(ctx context.Context, options NearOptions) (*NearCache, error) {
	options.Capacity = cmp.Or(options.Capacity, 64<<20)
	options.MaxStaleness = cmp.Or(options.MaxStaleness, time.Second)
	if options.MaxStaleness < leastStaleness {
		return nil, invalid("NearOptions.MaxStaleness is %v, but the minimum is %v; for a fresh "+
			"value, read the key from the client", options.MaxStaleness, leastStaleness)
	}
	if options.Capacity < 0 {
		return nil, invalid("NearOptions.Capacity is %d; give a number of bytes", options.Capacity)
	}
	lasting, stop := context.WithCancel(context.WithoutCancel(ctx))
	n := &NearCache{c.WithReadOptions(ReadOptions{}), options, newNearEntries(options), stop}
	detach := context.AfterFunc(ctx, stop)
	w, err := n.watch(lasting)
	if !detach() {
		err = interrupted(ctx, "the start of the near cache")
	}
	if err != nil {
		stop()
		return nil, err
	}
	c.near.all.Store(n.entries, c.keyspaceName())
	detach = context.AfterFunc(c.background.closing, stop)
	go n.mark(lasting)
	go func() {
		defer detach()
		defer c.near.all.Delete(n.entries)
		n.follow(lasting, w)
	}()
	return n, nil
}

// Get is like [Client.Get], and reads from this process if it can.
func (n *NearCache) Get(ctx context.Context, key string) (Item, error) {
	item, ticket, isHit := n.entries.find(key, strings.HasPrefix(key, n.options.Prefix))
	if isHit {
		return item, nil
	}
	sent := time.Now()
	item, err := n.client.Get(ctx, key)
	n.entries.endRead(key, ticket, sent, item, err)
	return item, err
}

// Stats says how often the cache could answer.
func (n *NearCache) Stats() NearStats { return n.entries.counts() }

// Close frees the values and ends the watch. Later reads go to the cluster.
func (n *NearCache) Close() {
	n.stop()
	n.entries.forgetAll()
}

// interval is at most the second after which a watch expects a report.
func (n *NearCache) interval() time.Duration {
	return min(n.options.MaxStaleness/marksPerStaleness, time.Second)
}

func (n *NearCache) watch(ctx context.Context) (*watch, error) {
	keys := &pb.WatchRange{Keyspace: n.client.keyspace, Prefix: []byte(n.options.Prefix)}
	w := &watch{client: n.client, request: &pb.WatchRequest{
		Ranges: []*pb.WatchRange{keys}, KeysOnly: true, ReportMs: millis(n.interval()),
	}}
	first, err := w.open(ctx)
	if err == nil {
		w.request.After = first.Position
		n.entries.follow(first)
	}
	return w, err
}

// follow removes the keys that change. If the watch fails, it clears the cache and watches again.
func (n *NearCache) follow(ctx context.Context, w *watch) {
	for {
		response, err := w.next(ctx)
		if err == nil {
			w.request.After = cmp.Or(response.Position, w.request.After)
			n.entries.follow(response)
			continue
		}
		n.entries.forgetAll()
		for err != nil {
			pause := resumePause
			if errors.Is(err, ErrCrossSlot) {
				n.client.warn(ctx, "the near cache is off", n.options.Prefix, err)
				pause = spreadPause
			}
			if !sleep(ctx, pause) {
				return
			}
			w, err = n.watch(ctx)
		}
	}
}

// mark reads marks while the cache is used.
func (n *NearCache) mark(ctx context.Context) {
	c := n.client
	// Any key with the prefix will do, and this one hardly has a value.
	request := &pb.GetRequest{Keyspace: c.keyspace, Key: []byte(n.options.Prefix + "\x00")}
	for sleep(ctx, n.interval()) {
		if n.entries.takeUsed() {
			sent := time.Now()
			reading := call{channel: c.calls, deadline: sent.Add(firstAttempt)}
			if reply, err := invoke(ctx, reading, c.calls.cache.Get, request); err == nil {
				n.entries.marked(mark{sent, reply.Header})
			}
		}
	}
}
