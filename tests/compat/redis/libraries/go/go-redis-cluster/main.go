// go-redis as a client of Redis Cluster: writes while the leader dies, then what programs use.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
)

var add = redis.NewScript(`return redis.call("incrby", KEYS[1], ARGV[1])`)

func main() {
	nodes := strings.Split(os.Getenv("REDIS_NODES"), ",")
	client := redis.NewClusterClient(&redis.ClusterOptions{Addrs: nodes})
	defer client.Close()
	ctx := context.Background()

	// The test kills the leader after "ready", and sets this key when there is a new one.
	var written []string
	failed := 0
	for killed := int64(0); killed == 0; {
		key := fmt.Sprintf("key:%d", len(written))
		if client.Set(ctx, key, strings.ToUpper(key), time.Hour).Err() != nil {
			failed++
			continue
		}
		if written = append(written, key); len(written) == 100 {
			fmt.Println("ready")
		}
		killed = client.Exists(ctx, "leader-killed").Val()
	}

	replies, err := client.Pipelined(ctx, func(pipe redis.Pipeliner) error {
		for _, key := range written {
			pipe.Get(ctx, key)
		}
		return nil
	})
	check(err)
	for at, reply := range replies {
		value := reply.(*redis.StringCmd).Val()
		expect(value == strings.ToUpper(written[at]), "%s is %q", written[at], value)
	}

	var found atomic.Int64
	check(client.ForEachMaster(ctx, func(ctx context.Context, node *redis.Client) error {
		keys := node.Scan(ctx, 0, "key:*", 100).Iterator()
		for keys.Next(ctx) {
			found.Add(1)
		}
		return keys.Err()
	}))
	expect(int(found.Load()) == len(written), "the scan found %d of %d", found.Load(), len(written))

	_, err = client.TxPipelined(ctx, func(pipe redis.Pipeliner) error {
		pipe.Incr(ctx, "visits")
		pipe.Expire(ctx, "visits", time.Minute)
		return nil
	})
	check(err)
	err = client.Watch(ctx, func(tx *redis.Tx) error {
		check(client.Incr(ctx, "visits").Err())
		_, err := tx.TxPipelined(ctx, func(pipe redis.Pipeliner) error {
			return pipe.Set(ctx, "visits", 0, 0).Err()
		})
		return err
	}, "visits")
	expect(errors.Is(err, redis.TxFailedErr), "WATCH: %v", err)
	sum, err := add.Run(ctx, client, []string{"visits"}, 5).Int()
	check(err)
	expect(sum == 7, "%d visits", sum)

	reader := redis.NewClusterClient(&redis.ClusterOptions{Addrs: nodes, RouteRandomly: true})
	defer reader.Close()
	check(client.Set(ctx, "fresh", 1, 0).Err())
	for range 20 {
		value, err := reader.Get(ctx, "fresh").Result()
		check(err)
		expect(value == "1", "a replica has %q", value)
	}

	listener := client.Subscribe(ctx, "news")
	defer listener.Close()
	_, err = listener.Receive(ctx)
	check(err)
	check(client.Publish(ctx, "news", "hello").Err())
	message, err := listener.ReceiveMessage(ctx)
	check(err)
	expect(message.Payload == "hello", "heard %q", message.Payload)

	fmt.Printf("kept %d writes, %d failed; pipeline, SCAN, MULTI, WATCH, script, reads of replicas, "+
		"messages\n", len(written), failed)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func expect(condition bool, format string, values ...any) {
	if !condition {
		log.Fatalf(format, values...)
	}
}
