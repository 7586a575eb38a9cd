package larder

import (
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "larder.example/larder/larderpb"
)

const (
	slots      = 16384
	partitions = 256

	// placementRefresh is the time between two listings while the client is used.
	placementRefresh = 30 * time.Second
	// placementRetry replaces it if a keyspace or a reply is missing.
	placementRetry = time.Second
	// listingTimeout includes the second that a node waits for a silent shard.
	listingTimeout = 3 * time.Second
	// firstListingWait is the longest that the first writes wait for the first listing.
	firstListingWait = 100 * time.Millisecond
)

// placement knows which shard owns a key, so that the trouble of one shard does not reach the calls
// to another. Any node serves any key, and a session is valid on all shards. So stale knowledge
// costs only that isolation, and never a wrong result.
type placement struct {
	channel *channel
	owners  atomic.Pointer[owners]
	listed  chan struct{} // closes after the first listing

	mutex               sync.Mutex
	firstAsked, asked   time.Time
	hasFailed, hasEnded bool // of the latest listing, and of any
}

// owners has the shard of each partition, by keyspace. It is empty with one shard.
type owners map[string]*[partitions]uint32

func newPlacement(channel *channel) *placement {
	p := &placement{channel: channel, listed: make(chan struct{})}
	p.owners.Store(&owners{})
	return p
}

// shardOf takes an unknown keyspace for one of shard 0.
func (p *placement) shardOf(key fillKey) uint32 {
	if owners := (*p.owners.Load())[key.keyspace]; owners != nil {
		return owners[hashSlot(key.key)/(slots/partitions)]
	}
	return 0
}

// refresh lists the shards in the background if it is time, and returns when it first did so.
func (p *placement) refresh(ctx context.Context, keyspace string) time.Time {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	pause := placementRefresh
	if owners := *p.owners.Load(); p.hasFailed || len(owners) > 0 && owners[keyspace] == nil {
		pause = placementRetry
	}
	if now := time.Now(); now.Sub(p.asked) > pause {
		if p.asked = now; p.firstAsked.IsZero() {
			p.firstAsked = now
		}
		go p.list(context.WithoutCancel(ctx))
	}
	return p.firstAsked
}

// learn is like refresh, and waits a moment for the first listing.
func (p *placement) learn(ctx context.Context, keyspace string, deadline time.Time) {
	if wait := firstListingWait - time.Since(p.refresh(ctx, keyspace)); wait > 0 {
		await(ctx, p.listed, min(wait, time.Until(deadline)/4))
	}
}

func (p *placement) list(ctx context.Context) {
	listing := call{channel: p.channel, deadline: time.Now().Add(listingTimeout)}
	method := pb.NewShardsClient(p.channel.conn).ListShards
	reply, err := invoke(ctx, listing, method, &pb.ListShardsRequest{})
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.hasFailed = isTransient(err); err == nil {
		known := owners{}
		if len(reply.Shards) > 1 {
			maps.Copy(known, *p.owners.Load())
			maps.Copy(known, ownersOf(reply.Shards))
		}
		p.owners.Store(&known)
	}
	if !p.hasEnded {
		p.hasEnded = true
		close(p.listed)
	}
}

// ownersOf allows for a silent shard, which may list a keyspace that has left it, or none at all.
func ownersOf(shards []*pb.Shard) owners {
	all, silent := owners{}, uint32(0)
	isSilent := func(shard *pb.Shard) bool { return !shard.Answers }
	if at := slices.IndexFunc(shards, isSilent); at >= 0 {
		silent = shards[at].Number
	}
	for _, answers := range []bool{false, true} {
		for _, shard := range shards {
			if shard.Answers == answers {
				all.add(shard, silent)
			}
		}
	}
	return all
}

func (all owners) add(shard *pb.Shard, silent uint32) {
	of := func(number uint32) *[partitions]uint32 {
		return (*[partitions]uint32)(slices.Repeat([]uint32{number}, partitions))
	}
	for _, keyspace := range shard.Keyspaces {
		if len(keyspace.Partitions) == 0 {
			all[keyspace.Name] = of(shard.Number)
		} else if all[keyspace.Name] == nil {
			all[keyspace.Name] = of(silent)
		}
		for _, partition := range keyspace.Partitions {
			all[keyspace.Name][partition] = shard.Number
		}
	}
}

// hashSlot returns the hash slot of Redis Cluster, from the checksum CRC-16/XMODEM.
func hashSlot(key string) uint16 {
	var sum uint16
	for _, octet := range []byte(hashTag(key)) {
		sum ^= uint16(octet) << 8
		for range 8 {
			sum = sum<<1 ^ sum>>15*0x1021
		}
	}
	return sum % slots
}
