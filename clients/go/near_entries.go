package larder

import (
	"bytes"
	"container/list"
	"strings"
	"sync"
	"time"

	pb "larder.example/larder/larderpb"
)

const (
	// nearOverhead is the counted size of an entry besides its key and value.
	nearOverhead = 224
	// maxMarks is the most marks that wait for the watch.
	maxMarks = 64
)

// nearEntries has the values of a near cache, and the knowledge of how stale they may be.
//
// A watch removes each key that changes, but it may lag. So the cache reads marks. Once the watch
// has passed a mark's revision, the cache knows of every write that was acknowledged before it.
//
// Invariants:
//  1. A value is kept only if neither the watch nor a write of this client has named its key since
//     before the read was sent.
//  2. Only a later response of the watch confirms a mark. A restored cluster counts its revisions
//     anew, so the last position of a broken watch proves nothing.
//  3. stats.Bytes is the counted size of the values, and at most the capacity. Eviction removes the
//     least recently used one.
type nearEntries struct {
	options NearOptions

	mutex      sync.Mutex
	cached     map[string]*list.Element
	order      list.List         // of *nearEntry, the least recently used first
	reading    map[string]uint64 // the ticket of each key's reads; a change voids it
	lastTicket uint64
	marks      []mark
	freshAsOf  time.Time // every write that was acknowledged before is known here
	isWatched  bool
	isUsed     bool // since the last mark
	stats      NearStats
}

// nearEntry has a string, or the knowledge that the key is missing.
type nearEntry struct {
	key     string
	value   []byte
	version uint64 // 0 if the key is missing
	ttl     time.Duration
	read    time.Time
}

// mark is the time at which a linearizable read was sent, and the revision that it returned.
type mark struct {
	sent   time.Time
	header *pb.ResponseHeader
}

func newNearEntries(options NearOptions) *nearEntries {
	return &nearEntries{
		options: options, cached: map[string]*list.Element{}, reading: map[string]uint64{},
	}
}

func (entry *nearEntry) size() int { return nearOverhead + len(entry.key) + len(entry.value) }

func (entry *nearEntry) item(age time.Duration) Item {
	if entry.version == 0 {
		return Item{Key: entry.key}
	}
	return Item{
		Key: entry.key, Found: true, Value: bytes.Clone(entry.value), Version: entry.version,
		TTL: max(entry.ttl-age, 0), Type: TypeString,
	}
}

// find returns the item, or the ticket for a read from the cluster. With 0, nothing is kept.
func (e *nearEntries) find(key string, mayKeep bool) (item Item, ticket uint64, isHit bool) {
	e.mutex.Lock()
	e.isUsed = true
	if element := e.cached[key]; element != nil {
		entry, now := element.Value.(*nearEntry), time.Now()
		age := now.Sub(entry.read)
		isFresh := min(age, now.Sub(e.freshAsOf)) <= e.options.MaxStaleness
		if isFresh && (entry.ttl == 0 || age < entry.ttl) {
			e.stats.Hits++
			e.order.MoveToBack(element)
			e.mutex.Unlock()
			return entry.item(age), 0, true
		}
	}
	defer e.mutex.Unlock()
	e.stats.Misses++
	if mayKeep && e.isWatched && e.reading[key] == 0 {
		e.lastTicket++
		e.reading[key] = e.lastTicket
	}
	return Item{}, e.reading[key], false
}

func (e *nearEntries) endRead(key string, ticket uint64, sent time.Time, item Item, err error) {
	entry := &nearEntry{strings.Clone(key), bytes.Clone(item.Value), item.Version, item.TTL, sent}
	e.mutex.Lock()
	defer e.mutex.Unlock()
	if ticket == 0 || e.reading[key] != ticket {
		return
	}
	if e.remove(key); err != nil || entry.size() > e.options.Capacity {
		return
	}
	for e.stats.Bytes+entry.size() > e.options.Capacity {
		e.remove(e.order.Front().Value.(*nearEntry).key)
	}
	e.cached[entry.key] = e.order.PushBack(entry)
	e.stats.Bytes += entry.size()
}

func (e *nearEntries) remove(key string) {
	delete(e.reading, key)
	if element := e.cached[key]; element != nil {
		e.stats.Bytes -= e.order.Remove(element).(*nearEntry).size()
		delete(e.cached, key)
	}
}

func (e *nearEntries) changed(keys ...string) {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	for _, key := range keys {
		e.remove(key)
	}
}

func (e *nearEntries) changedPrefix(prefix string) {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	clear(e.reading)
	for key := range e.cached {
		if strings.HasPrefix(key, prefix) {
			e.remove(key)
		}
	}
}

func (e *nearEntries) takeUsed() (isUsed bool) {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	isUsed, e.isUsed = e.isUsed, false
	return isUsed
}

func (e *nearEntries) marked(latest mark) {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	if len(e.marks) < maxMarks {
		e.marks = append(e.marks, latest)
	}
}

func (e *nearEntries) follow(response *pb.WatchResponse) {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	e.isWatched = true
	for _, change := range response.Changes {
		e.remove(string(change.Entry.GetKey()))
	}
	complete := response.Position.GetRevision()
	if response.Position.GetChanges() > 0 {
		// The position is in the middle of a transaction's changes.
		complete--
	}
	for ; len(e.marks) > 0 && e.marks[0].header.GetRevision() <= complete; e.marks = e.marks[1:] {
		if e.marks[0].header.GetClusterId() == response.Header.GetClusterId() {
			e.freshAsOf = e.marks[0].sent
		}
	}
}

// forgetAll keeps nothing until the next watch has begun.
func (e *nearEntries) forgetAll() {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	e.cached, e.reading = map[string]*list.Element{}, map[string]uint64{}
	e.order.Init()
	e.marks, e.freshAsOf, e.isWatched, e.stats.Bytes = nil, time.Time{}, false, 0
}

func (e *nearEntries) counts() NearStats {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	return e.stats
}
