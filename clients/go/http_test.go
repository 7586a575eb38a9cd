package larder_test

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"larder.example/larder"
)

// shop is a web service before a slow database. Its locks last an hour, so the test hangs if an
// interrupted request leaves one behind.
type shop struct {
	t     *testing.T
	cache *larder.Client

	applied, unknown atomic.Int64 // increments
	holders          atomic.Int64
	orders, loads    atomic.Int64
	timeout          atomic.Int64 // of a request
}

func (s *shop) key(name string) string { return s.t.Name() + "/" + name }

func (s *shop) count(ctx context.Context) error {
	_, err := s.cache.Increment(ctx, s.key("visits"), 1)
	switch larder.WasApplied(err) {
	case larder.Yes:
		s.applied.Add(1)
	case larder.Unknown:
		s.unknown.Add(1)
	}
	return err
}

func (s *shop) order(ctx context.Context) error {
	lock, err := s.cache.Lock(ctx, s.key("stock"), time.Hour)
	if err != nil {
		return err
	}
	defer lock.Unlock(ctx)
	defer s.holders.Add(-1)
	s.orders.Add(1)
	if s.holders.Add(1) > 1 {
		s.t.Error("the lock has two holders")
	}
	return s.query(ctx)
}

func (s *shop) price(ctx context.Context) error {
	queries := 0
	value, err := s.cache.GetOrLoad(ctx, s.key("price"), larder.LoadOptions{},
		func(ctx context.Context) ([]byte, error) {
			s.loads.Add(1)
			if queries++; queries > 1 {
				s.t.Error("a request has made a second query")
			}
			if rand.N(2) == 0 {
				_ = s.invalidate(ctx)
			}
			return []byte("20"), s.query(ctx)
		})
	if err == nil && string(value) != "20" {
		s.t.Errorf("the price is %q", value)
	}
	return err
}

func (s *shop) invalidate(ctx context.Context) error {
	return errorOf(s.cache.Delete(ctx, s.key("price")))
}

// query often takes longer than a request may.
func (s *shop) query(ctx context.Context) error {
	select {
	case <-time.After(rand.N(min(time.Duration(s.timeout.Load())*3/2, time.Second))):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func TestAWebServiceWithTimeoutsAndClientsThatHangUp(t *testing.T) {
	s := &shop{t: t, cache: connect(t, larder.Config{})}
	routes := []func(context.Context) error{s.count, s.order, s.price, s.price, s.invalidate}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), time.Duration(s.timeout.Load()))
		defer cancel()
		if err := routes[must(strconv.Atoi(r.URL.Path[1:]))](ctx); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	}))
	get := func(route int, hangUp time.Duration) string {
		client := http.Client{Transport: server.Client().Transport, Timeout: hangUp}
		response, err := client.Get(fmt.Sprint(server.URL, "/", route))
		if err != nil {
			return err.Error()
		}
		defer response.Body.Close()
		body, _ := io.ReadAll(response.Body)
		return string(body)
	}

	// On a busy host few requests get far in 200 ms, so further rounds allow more.
	for timeout := 200 * time.Millisecond; timeout < 2*time.Second; timeout *= 2 {
		s.timeout.Store(int64(timeout))
		var clients sync.WaitGroup
		for range 8 {
			clients.Go(func() {
				for range 25 {
					hangUp := []time.Duration{timeout / 20, timeout, patience}[rand.N(3)]
					get(rand.N(len(routes)), 1+rand.N(hangUp))
				}
			})
		}
		clients.Wait()
		if min(s.applied.Load(), s.orders.Load(), s.loads.Load()) >= 5 {
			break
		}
	}
	s.timeout.Store(int64(patience))
	for route := range routes {
		equal(t, get(route, patience), "")
	}
	server.Close()

	visits := must(s.cache.Increment(t.Context(), s.key("visits"), 0))
	applied, unknown := s.applied.Load(), s.unknown.Load()
	t.Logf("%d visits: %d applied, %d unknown; %d orders; %d loads",
		visits, applied, unknown, s.orders.Load(), s.loads.Load())
	if visits < applied || visits > applied+unknown {
		t.Error("the counter is wrong")
	}
}
