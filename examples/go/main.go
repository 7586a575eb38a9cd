// Sells the tickets of a concert, also while nodes of the cluster fail.
package main

import (
	"context"
	"fmt"
	"iter"
	"log"
	"slices"
	"time"

	"larder.example/larder"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// sold returns the tickets that a watch reports, until the sale is closed.
func sold(changes iter.Seq2[larder.Change, error]) (tickets []string) {
	for change, err := range changes {
		switch key := must(change, err).Key; key {
		case "concert/closed":
			return tickets
		case "concert/price", "concert/reserved":
		default:
			tickets = append(tickets, key)
		}
	}
	return tickets
}

func main() {
	ctx, client := context.Background(), must(larder.Connect())
	defer client.Close()
	var tickets []string
	for number := range 5000 {
		tickets = append(tickets, fmt.Sprintf("concert/ticket/%04d", number))
	}
	check(client.DeletePrefix(ctx, "concert/"))

	// A watch reports each later change once and in order, also if its node fails.
	changes := must(client.Watch(ctx, larder.WatchOptions{Prefix: "concert/"}))
	seen := make(chan []string)
	go func() { seen <- sold(changes) }()

	// Each write is applied exactly once, so no condition fails because of a retry.
	must(client.Set(ctx, "concert/price", []byte("20"), larder.IfAbsent))

	// A TTL: the reservation ends after a minute, on all nodes at once.
	ann := []byte("ann")
	must(client.Set(ctx, "concert/reserved", ann, larder.TTL(time.Minute)))

	// A transaction: if Ann still has the reservation, both writes are applied, else none.
	must(client.Txn(ctx, larder.Txn{
		If:   []larder.Compare{larder.Value("concert/reserved", larder.Equal, ann)},
		Then: []larder.Op{larder.Delete("concert/reserved"), larder.Set(tickets[0], ann)},
	}))

	// A lock: one seller at a time. The client renews the lease.
	seller := must(client.Lock(ctx, "concert/seller", 10*time.Second))

	// A batch: many writes in few round trips, each with its own outcome.
	var sales []larder.Op
	for _, ticket := range tickets[1:] {
		sales = append(sales, larder.Set(ticket, []byte("bob"), larder.IfAbsent))
	}
	for _, sale := range client.Batch(ctx, sales...) {
		check(sale.Err)
	}

	// Fencing: a seller that has lost the lock without noticing can no longer write.
	closed := must(client.Txn(ctx, larder.Txn{
		If:   []larder.Compare{seller.Held()},
		Then: []larder.Op{larder.Set("concert/closed", nil)},
	}))
	if !closed.Succeeded {
		log.Fatal("the lock was lost")
	}
	check(seller.Unlock(ctx))

	if found := <-seen; !slices.Equal(found, tickets) {
		log.Fatalf("the watch saw %d sales of %d tickets", len(found), len(tickets))
	}
	fmt.Printf("sold %d tickets; the watch saw each of them once\n", len(tickets))
}
