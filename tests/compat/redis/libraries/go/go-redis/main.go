// go-redis: writes while a node dies, then pipelines, transactions, a script, a scan, a lock and
// messages.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

var release = redis.NewScript(`if redis.call("get",KEYS[1]) == ARGV[1] then
	return redis.call("del",KEYS[1])
else
	return 0
end`)

func main() {
	options, err := redis.ParseURL(os.Getenv("REDIS_URL"))
	check(err)
	client := redis.NewClient(options)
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

	// A pipeline sends all commands before it reads the replies.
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

	found := 0
	for keys := client.Scan(ctx, 0, "key:*", 100).Iterator(); keys.Next(ctx); {
		found++
	}
	expect(found == len(written), "the scan found %d of %d keys", found, len(written))

	// MULTI and EXEC: both commands take effect, or none.
	var visits *redis.IntCmd
	_, err = client.TxPipelined(ctx, func(pipe redis.Pipeliner) error {
		visits = pipe.Incr(ctx, "visits")
		pipe.Expire(ctx, "visits", time.Minute)
		return nil
	})
	check(err)
	expect(visits.Val() == 1, "%d visits", visits.Val())
	left := client.TTL(ctx, "visits").Val()
	expect(left > 50*time.Second && left <= time.Minute, "%s left", left)

	// WATCH: the transaction fails, because another client has changed the key.
	err = client.Watch(ctx, func(tx *redis.Tx) error {
		check(client.Incr(ctx, "visits").Err())
		_, err := tx.TxPipelined(ctx, func(pipe redis.Pipeliner) error {
			return pipe.Set(ctx, "visits", 0, 0).Err()
		})
		return err
	}, "visits")
	expect(errors.Is(err, redis.TxFailedErr), "WATCH: %v", err)

	check(client.SetArgs(ctx, "lock", "mine", redis.SetArgs{Mode: "NX", TTL: time.Minute}).Err())
	err = client.SetArgs(ctx, "lock", "yours", redis.SetArgs{Mode: "NX", TTL: time.Minute}).Err()
	expect(err == redis.Nil, "a second lock: %v", err)
	for _, owner := range []string{"yours", "mine"} {
		released, err := release.Run(ctx, client, []string{"lock"}, owner).Bool()
		check(err)
		expect(released == (owner == "mine"), "%s: released %t", owner, released)
	}

	// Each connection reaches another node.
	expired := fmt.Sprintf("__keyevent@%d__:expired", options.DB)
	listener := client.Subscribe(ctx, "news", expired)
	defer listener.Close()
	for range 2 {
		_, err := listener.Receive(ctx)
		check(err)
	}
	check(client.Publish(ctx, "news", "hello").Err())
	check(client.Set(ctx, "short", "x", time.Millisecond).Err())
	heard := map[string]string{}
	for len(heard) < 2 {
		message, err := listener.ReceiveMessage(ctx)
		check(err)
		heard[message.Channel] = message.Payload
	}
	expect(heard["news"] == "hello" && heard[expired] == "short", "heard %v", heard)

	fmt.Printf("kept %d writes, %d failed; pipeline, MULTI, WATCH, script, SCAN, lock, messages\n",
		len(written), failed)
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
