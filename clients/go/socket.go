package larder

import (
	"cmp"
	"net"
	"sync/atomic"
	"time"
)

// socket is a connection that knows when it has last received data.
type socket struct {
	net.Conn
	endpoint  string
	opened    time.Time
	dialing   time.Duration // how long it took to open
	firstRead atomic.Int64  // nanoseconds after opened
	lastRead  atomic.Int64  // nanoseconds after opened
	received  atomic.Int64  // bytes
	isSuspect atomic.Bool   // while replaceIfSilent waits for data
}

// socketAddress leads from the peer of a call to its connection.
type socketAddress struct {
	net.Addr
	socket *socket
}

func (s *socket) Read(buffer []byte) (int, error) {
	count, err := s.Conn.Read(buffer)
	s.lastRead.Store(int64(time.Since(s.opened)))
	s.firstRead.CompareAndSwap(0, s.lastRead.Load())
	s.received.Add(int64(count))
	return count, err
}

func (s *socket) RemoteAddr() net.Addr {
	return socketAddress{s.Conn.RemoteAddr(), s}
}

func (s *socket) silence() time.Duration {
	return time.Since(s.opened) - time.Duration(s.lastRead.Load())
}

// patience is the silence that a healthy node may cause, by the latency that the handshake has had.
func (s *socket) patience() time.Duration {
	// Behind a proxy, dialing says nothing about the latency.
	greeting := cmp.Or(time.Duration(s.firstRead.Load()), leastSilence/2)
	return min(leastSilence+2*(s.dialing+greeting), connectTimeout)
}
