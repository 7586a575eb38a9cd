// redsync: four workers count under one lock while a node dies. Two at once would lose counts.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
)

const workers = 4

func main() {
	options, err := redis.ParseURL(os.Getenv("REDIS_URL"))
	if err != nil {
		log.Fatal(err)
	}
	client := redis.NewClient(options)
	defer client.Close()
	locks := redsync.New(goredis.NewPool(client))
	ctx := context.Background()

	var counted, refused atomic.Int64
	work := func() {
		lock := locks.NewMutex("lock", redsync.WithExpiry(10*time.Second),
			redsync.WithRetryDelay(20*time.Millisecond), redsync.WithTries(1000))
		// The test kills the leader after "ready", and sets this key when there is a new one.
		for client.Exists(ctx, "leader-killed").Val() == 0 {
			if lock.Lock() != nil {
				refused.Add(1)
				continue
			}
			count(ctx, client, lock)
			if counted.Add(1) == 100 {
				fmt.Println("ready")
			}
			// If this fails, the lock may be free already. Otherwise, it expires.
			lock.Unlock()
		}
	}
	var group sync.WaitGroup
	for range workers {
		group.Go(work)
	}
	group.Wait()

	total, err := client.Get(ctx, "counter").Int64()
	if err != nil || total != counted.Load() {
		log.Fatalf("the counter is %d after %d counts: %v", total, counted.Load(), err)
	}
	fmt.Printf("held the lock %d times, %d failed; no count was lost\n", total, refused.Load())
}

// count adds 1 in two steps. Only the lock keeps others out between them.
func count(ctx context.Context, client *redis.Client, lock *redsync.Mutex) {
	value, err := client.Get(ctx, "counter").Int()
	for err != nil && err != redis.Nil {
		value, err = client.Get(ctx, "counter").Int()
	}
	for client.Set(ctx, "counter", value+1, 0).Err() != nil {
	}
	if time.Now().After(lock.Until()) {
		log.Fatal("the lock expired before the work was done")
	}
}
