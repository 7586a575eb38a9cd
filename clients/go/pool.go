package larder

import (
	"errors"
	"slices"
	"sync"
)

// callsPerChannel stays below the 480 streams and waits that a node allows on a connection.
const callsPerChannel = 400

// pool carries calls that may last. It opens another channel when all are full. gRPC closes the
// connections of a channel that is idle for 30 minutes.
type pool struct {
	open func() (*channel, error)

	mutex    sync.Mutex
	channels []*channel
	calls    []int // of each channel
}

func newPool(open func() (*channel, error)) *pool {
	return &pool{open: open, channels: []*channel{mustOpen(open)}, calls: []int{0}}
}

func mustOpen(open func() (*channel, error)) *channel {
	opened, err := open()
	if err != nil {
		panic("Connect has opened a channel with the same settings: " + err.Error())
	}
	return opened
}

// acquire returns the channel for one call, and the function that ends the call.
func (p *pool) acquire() (*channel, func()) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	index := slices.IndexFunc(p.calls, func(calls int) bool { return calls < callsPerChannel })
	if index < 0 && !p.channels[0].isClosed() {
		index = len(p.channels)
		p.channels, p.calls = append(p.channels, mustOpen(p.open)), append(p.calls, 0)
	}
	index = max(index, 0)
	p.calls[index]++
	return p.channels[index], func() {
		p.mutex.Lock()
		defer p.mutex.Unlock()
		p.calls[index]--
	}
}

func (p *pool) close() (err error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	for _, channel := range p.channels {
		err = errors.Join(err, channel.conn.Close())
	}
	return err
}
