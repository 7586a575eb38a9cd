package larder

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/status"

	pb "larder.example/larder/larderpb"
)

// window is the number of outcomes that the cluster keeps for a session.
const window = 256

// shardSessions has the sessions of each shard, because a write that waits for one shard fills the
// window of its session.
type shardSessions struct {
	placement *placement
	idle      time.Duration
	all       sync.Map // of *sessions, by shard
}

// of returns the sessions for a write of these keys.
func (s *shardSessions) of(
	ctx context.Context, deadline time.Time, keyspace string, keys []string,
) *sessions {
	s.placement.learn(ctx, keyspace, deadline)
	shard := s.placement.shardOf(fillKey{keyspace, cmp.Or(keys...)})
	found, ok := s.all.Load(shard)
	if !ok {
		found, _ = s.all.LoadOrStore(shard, newSessions(s.placement.channel, s.idle))
	}
	return found.(*sessions)
}

func (s *shardSessions) close() {
	var closing sync.WaitGroup
	for _, one := range s.all.Range {
		closing.Go(one.(*sessions).close)
	}
	closing.Wait()
}

// sessions numbers the writes to a shard, and replaces a session that has expired.
//
// Invariants:
//  1. A sequence number belongs to one write, and all attempts of that write carry it.
//  2. The lowest unacknowledged and the highest used number are less than window apart.
//  3. A write moves to a new session only if none of its attempts may have been applied.
type sessions struct {
	channel *channel
	idle    time.Duration
	current atomic.Pointer[session]
	opening chan struct{} // a mutex that a context can interrupt
}

type session struct {
	id uint64
	// capacity has an element for each number from firstUnacknowledged to next, exclusive.
	capacity chan struct{}

	mutex               sync.Mutex
	next                uint64
	firstUnacknowledged uint64
	acknowledged        [window]bool // by sequence number, modulo window
}

func newSessions(channel *channel, idle time.Duration) *sessions {
	return &sessions{channel: channel, idle: idle, opening: make(chan struct{}, 1)}
}

// resend closes when the background no longer sends a write. It is nil if the write has ended.
type resend = <-chan struct{}

// run calls send with the sequence number of a new write.
func (s *sessions) run(
	ctx context.Context, deadline time.Time, send func(*pb.Session) (resend, error),
) error {
	for {
		session, err := s.open(ctx, deadline)
		if err != nil {
			return err
		}
		if err := acquire(ctx, deadline, session.capacity); err != nil {
			return err
		}
		number := session.take()
		resent, err := send(number)
		if resent != nil {
			go func() {
				<-resent
				session.acknowledge(number.Sequence)
			}()
			return err
		}
		// An abandoned write counts too: the next write then fences it off.
		session.acknowledge(number.Sequence)

		var failure *Error
		if errors.As(err, &failure) && (failure.sessionExpired || failure.Is(errSessionExpired)) {
			s.current.CompareAndSwap(session, nil)
			if failure.Applied == No {
				continue
			}
		}
		return err
	}
}

// open returns the current session, or opens one.
func (s *sessions) open(ctx context.Context, deadline time.Time) (*session, error) {
	if current := s.current.Load(); current != nil {
		return current, nil
	}
	if err := acquire(ctx, deadline, s.opening); err != nil {
		return nil, err
	}
	defer func() { <-s.opening }()
	if current := s.current.Load(); current != nil {
		return current, nil
	}
	// If a reply is lost, the unused session expires.
	reply, err := invoke(ctx, call{channel: s.channel, deadline: deadline},
		s.channel.cache.OpenSession, &pb.OpenSessionRequest{IdleMs: millis(s.idle)})
	if err != nil {
		return nil, err
	}
	opened := &session{
		id: reply.Session, capacity: make(chan struct{}, window), next: 1, firstUnacknowledged: 1,
	}
	s.current.Store(opened)
	return opened, nil
}

// close makes one attempt to close the session. Otherwise the session expires.
func (s *sessions) close() {
	if current := s.current.Swap(nil); current != nil {
		ctx, cancel := context.WithTimeout(context.Background(), firstAttempt)
		defer cancel()
		_, _ = s.channel.cache.CloseSession(ctx, &pb.CloseSessionRequest{Session: current.id})
	}
}

// take returns the next sequence number. The caller has acquired capacity for it.
func (s *session) take() *pb.Session {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.next++
	return &pb.Session{
		Session: s.id, Sequence: s.next - 1, FirstUnacknowledged: s.firstUnacknowledged,
	}
}

func (s *session) acknowledge(sequence uint64) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.acknowledged[sequence%window] = true
	for s.acknowledged[s.firstUnacknowledged%window] {
		s.acknowledged[s.firstUnacknowledged%window] = false
		s.firstUnacknowledged++
		<-s.capacity
	}
}

// acquire adds an element to a semaphore, before a write is sent.
func acquire(ctx context.Context, deadline time.Time, semaphore chan struct{}) error {
	select {
	case semaphore <- struct{}{}:
		return nil
	default:
	}
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	select {
	case semaphore <- struct{}{}:
		return nil
	case <-ctx.Done():
		return &Error{
			Code: status.FromContextError(ctx.Err()).Code(), Reason: ErrUnreachable, Applied: No,
			Message: "the write was not sent, because earlier writes still wait for a reply",
			cause:   ctx.Err(),
		}
	}
}
