// redis_rate and ulule/limiter: neither allows more than its limit while a node dies.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/go-redis/redis_rate/v10"
	"github.com/redis/go-redis/v9"
	"github.com/ulule/limiter/v3"
	store "github.com/ulule/limiter/v3/drivers/store/redis"
)

const (
	limit = 50
	day   = 24 * time.Hour
)

func main() {
	options, err := redis.ParseURL(os.Getenv("REDIS_URL"))
	check(err)
	client := redis.NewClient(options)
	defer client.Close()
	ctx := context.Background()

	bucket := redis_rate.NewLimiter(client)
	windows, err := store.NewStore(client)
	check(err)
	window := limiter.New(windows, limiter.Rate{Period: day, Limit: limit})

	// Each visitor asks until both limiters refuse. New visitors come until the leader was killed.
	visitors, failed := 0, 0
	for client.Exists(ctx, "leader-killed").Val() == 0 {
		visitor := fmt.Sprintf("visitor:%d", visitors)
		byBucket, byWindow, asked := 0, 0, 0
		for refused := false; !refused; asked++ {
			first, err := bucket.Allow(ctx, visitor, redis_rate.Limit{Rate: limit, Burst: limit, Period: day})
			if err != nil {
				failed++
				continue
			}
			second, err := window.Get(ctx, visitor)
			if err != nil {
				failed++
				continue
			}
			byBucket += first.Allowed
			if !second.Reached {
				byWindow++
			}
			refused = first.Allowed == 0 && second.Reached
		}
		if byBucket > limit || byWindow > limit {
			log.Fatalf("%s: allowed %d and %d, the limit is %d", visitor, byBucket, byWindow, limit)
		}
		if visitors++; visitors == 1 {
			fmt.Println("ready")
		}
	}
	fmt.Printf("limited %d visitors to %d requests, %d failed\n", visitors, limit, failed)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
