package larder_test

// The recipes of docs/recipes.md, which also explains them. They run against the cluster in
// LARDER_ENDPOINTS, and need these keyspaces:
//
//	larder keyspace create sessions --max-memory 64MiB --policy volatile-ttl
//	larder keyspace create limits --max-memory 16MiB --policy noeviction
//	larder keyspace create locks --max-memory 16MiB --policy noeviction
//	larder keyspace create payments --max-memory 64MiB --policy noeviction
//	larder keyspace create cache --max-memory 64MiB --policy allkeys

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"time"

	"larder.example/larder"
)

// Web sessions that end after 30 idle minutes.
func Example_sessions() {
	const idle = 30 * time.Minute
	ctx, sessions := context.Background(), must(larder.Config{Keyspace: "sessions"}.Connect())
	defer sessions.Close()

	logIn := func(user string) (cookie string, err error) {
		cookie = rand.Text()
		_, err = sessions.Set(ctx, cookie, []byte(user), larder.TTL(idle))
		return cookie, err
	}
	userOf := func(cookie string) (string, error) {
		session, err := sessions.Get(ctx, cookie)
		// A touch is a write, so extend the session at most once a minute.
		if session.Found && session.TTL < idle-time.Minute {
			_, err = sessions.Touch(ctx, cookie, larder.TTL(idle))
		}
		return string(session.Value), err
	}

	cookie := must(logIn("ann"))
	fmt.Printf("after login: %q\n", must(userOf(cookie)))
	must(sessions.Delete(ctx, cookie))
	fmt.Printf("after logout: %q\n", must(userOf(cookie)))
	// Output:
	// after login: "ann"
	// after logout: ""
}

// At most 3 requests for each user in a window of one minute.
func Example_rateLimit() {
	const limit, window = 3, time.Minute
	ctx, limits := context.Background(), must(larder.Config{Keyspace: "limits"}.Connect())
	defer limits.Close()

	allow := func(user string) (bool, error) {
		// The first request creates the key, and only a new key gets the TTL.
		requests, err := limits.Increment(ctx, "requests:"+user, 1, larder.TTL(window))
		return err == nil && requests <= limit, err
	}

	for _, user := range []string{"ann", "ann", "ann", "ann", "bob"} {
		if must(allow(user)) {
			fmt.Println(user, "200 OK")
		} else {
			fmt.Println(user, "429 Too Many Requests")
		}
	}
	// Output:
	// ann 200 OK
	// ann 200 OK
	// ann 200 OK
	// ann 429 Too Many Requests
	// bob 200 OK
}

// One process at a time writes the report.
func Example_lock() {
	const ttl = 30 * time.Second
	ctx, cache := context.Background(), must(larder.Config{Keyspace: "locks"}.Connect())
	defer cache.Close()

	write := func(lock *larder.Lock, report string) (bool, error) {
		result, err := cache.Txn(ctx, larder.Txn{
			If:   []larder.Compare{lock.Held()},
			Then: []larder.Op{larder.Set("report", []byte(report))},
		})
		return result.Succeeded, err
	}

	first := must(cache.Lock(ctx, "report", ttl))
	if _, err := cache.TryLock(ctx, "report", ttl); errors.Is(err, larder.ErrHeld) {
		fmt.Println("a second writer is refused")
	}
	fmt.Println("the holder writes:", must(write(first, "first")))
	if err := first.Unlock(ctx); err != nil {
		fmt.Println(err)
	}

	second := must(cache.Lock(ctx, "report", ttl))
	defer second.Unlock(ctx)
	fmt.Println("the next fencing token is higher:", second.Token() > first.Token())
	fmt.Println("the former holder writes:", must(write(first, "stale")))
	// Output:
	// a second writer is refused
	// the holder writes: true
	// the next fencing token is higher: true
	// the former holder writes: false
}

// A payment that a customer sends twice is charged once.
func Example_idempotencyKey() {
	ctx, payments := context.Background(), must(larder.Config{Keyspace: "payments"}.Connect())
	defer payments.Close()

	charge := func(account, requestID string, cents int64) (string, error) {
		// The hash tag {account} keeps both keys in one hash slot of a spread keyspace.
		request, balance := "{"+account+"}:request:"+requestID, "{"+account+"}:balance"
		receipt := fmt.Sprintf("charged %d cents", cents)
		done, err := payments.Txn(ctx, larder.Txn{
			If: []larder.Compare{larder.Absent(request)},
			Then: []larder.Op{
				larder.Increment(balance, -cents),
				larder.Set(request, []byte(receipt), larder.TTL(24*time.Hour)),
			},
			Else: []larder.Op{larder.Get(request)},
		})
		switch {
		case err != nil:
			return "", err
		case done.Succeeded:
			return receipt, nil
		}
		return fmt.Sprintf("a repeat of %q", done.Results[0].Value), nil
	}

	must(payments.Set(ctx, "{ann}:balance", []byte("1000")))
	order := rand.Text()
	fmt.Println(must(charge("ann", order, 250)))
	fmt.Println(must(charge("ann", order, 250)))
	fmt.Println("balance:", string(must(payments.Get(ctx, "{ann}:balance")).Value))
	// Output:
	// charged 250 cents
	// a repeat of "charged 250 cents"
	// balance: 750
}

// A cache before a database: concurrent misses cause one query.
func Example_databaseCache() {
	ctx, cache := context.Background(), must(larder.Config{Keyspace: "cache"}.Connect())
	defer cache.Close()
	var database sync.Map

	nameOf := func(id int) (string, error) {
		options := larder.LoadOptions{TTL: 5 * time.Minute, FailOpen: true}
		name, err := cache.GetOrLoad(ctx, fmt.Sprint("user:", id), options,
			func(context.Context) ([]byte, error) {
				fmt.Println("query for user", id)
				name, _ := database.Load(id)
				return []byte(name.(string)), nil
			})
		return string(name), err
	}
	rename := func(id int, name string) (wasCached bool, err error) {
		database.Store(id, name)
		// After the commit. A load that has read the old row can then no longer store it.
		return cache.Delete(ctx, fmt.Sprint("user:", id))
	}

	must(rename(7, "Ann"))
	names := make([]string, 8)
	var requests sync.WaitGroup
	for index := range names {
		requests.Go(func() { names[index] = must(nameOf(7)) })
	}
	requests.Wait()
	fmt.Println(names)
	must(rename(7, "Anna"))
	fmt.Println(must(nameOf(7)))
	// Output:
	// query for user 7
	// [Ann Ann Ann Ann Ann Ann Ann Ann]
	// query for user 7
	// Anna
}
