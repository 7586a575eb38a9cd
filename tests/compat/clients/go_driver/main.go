// The driver of the Go client for test_scenarios.py. driver.py defines the protocol.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"iter"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"larder.example/larder"
)

var ctx = context.Background()

type driver struct {
	client     *larder.Client
	near       *larder.NearCache
	locks      map[string]*larder.Lock
	background map[string]*backgroundCall

	counters sync.WaitGroup
	stopped  atomic.Bool
	endWatch func()

	mutex    sync.Mutex
	sums     []int64
	failed   int
	changes  []any
	watchErr error
}

func number(word string) int {
	value, err := strconv.Atoi(word)
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func millis(word string) time.Duration { return time.Duration(number(word)) * time.Millisecond }

func one[T any](word T, err error) ([]any, error) { return []any{word}, err }

func none[T any](_ T, err error) ([]any, error) { return nil, err }

func valueOf(item larder.Item) string {
	if !item.Found {
		return "-"
	} else if len(item.Value) == 0 {
		return "*"
	}
	return string(item.Value)
}

func (d *driver) execute(command string, args []string) (words []any, err error) {
	switch command {
	case "connect":
		return nil, d.connect(args[0], millis(args[1]), millis(args[2]))
	case "close":
		_ = d.client.Close()
		return nil, nil
	case "get":
		item, err := d.client.Get(ctx, args[0])
		if !item.Found {
			return nil, err
		}
		return one(valueOf(item), err)
	case "set":
		return none(d.client.Set(ctx, args[0], []byte(args[1])))
	case "create":
		return none(d.client.Set(ctx, args[0], []byte(args[1]), larder.IfAbsent))
	case "delete":
		return one(d.client.Delete(ctx, args[0]))
	case "incr":
		return one(d.client.Increment(ctx, args[0], 1))
	case "set-many":
		set := func(key string) larder.Op { return larder.Set(key, []byte(args[0])) }
		return none(d.batch(args[1:], set))
	case "get-many":
		return d.batch(args, larder.Get)
	case "swap":
		return d.setIf(larder.Value(args[0], larder.Equal, []byte(args[1])), args[0], args[2])
	case "scan":
		for item, err := range d.client.Scan(ctx, larder.ScanOptions{Prefix: args[0]}) {
			if err != nil {
				return nil, err
			}
			words = append(words, item.Key)
		}
		return words, nil
	case "scan-incr":
		for _, err := range d.client.Scan(ctx, larder.ScanOptions{Prefix: args[0]}) {
			if err == nil {
				words, err = one(d.client.Increment(ctx, args[1], 1))
			}
			if err != nil {
				return nil, err
			}
		}
		return words, nil
	case "count-start":
		d.startCounting(args[0], number(args[1]))
		return nil, nil
	case "count-progress":
		d.mutex.Lock()
		defer d.mutex.Unlock()
		return one(len(d.sums), nil)
	case "count-stop":
		d.stopped.Store(true)
		d.counters.Wait()
		distinct := slices.Compact(slices.Sorted(slices.Values(d.sums)))
		return []any{len(d.sums), len(distinct), d.failed}, nil
	case "lock":
		return d.lock(args[0], millis(args[1]), millis(args[2]))
	case "lock-cancel":
		waiting, cancel := context.WithCancel(ctx)
		defer time.AfterFunc(millis(args[2]), cancel).Stop()
		if _, err = d.client.Lock(waiting, args[0], millis(args[1])); err == nil {
			return one("held", nil)
		} else if errors.Is(err, context.Canceled) {
			return nil, nil
		}
		return nil, err
	case "lock-lost":
		select {
		case <-d.locks[args[0]].Lost():
			return one(true, nil)
		default:
			return one(false, nil)
		}
	case "lock-set":
		return d.setIf(d.locks[args[0]].Held(), args[1], args[2])
	case "unlock":
		return nil, d.locks[args[0]].Unlock(ctx)
	case "watch":
		return nil, d.watch(args[0])
	case "watch-values":
		d.mutex.Lock()
		defer d.mutex.Unlock()
		return slices.Clone(d.changes), d.watchErr
	case "watch-many":
		return d.watchMany(args[0], number(args[1]))
	case "load":
		return d.load(args[0], args[1], number(args[2]), millis(args[3]))
	case "load-fail":
		failure := errors.New("the loader has failed")
		value, err := d.client.GetOrLoad(ctx, args[0], larder.LoadOptions{Lease: 10 * time.Minute},
			func(context.Context) ([]byte, error) { return nil, failure })
		if err == failure {
			return nil, nil
		}
		return one(string(value), err)
	}
	return d.executeLoad(command, args)
}

func (d *driver) connect(keyspace string, timeout, idle time.Duration) error {
	client, err := larder.Config{Timeout: timeout, SessionIdle: idle}.Connect()
	if err != nil {
		return err
	}
	if d.client != nil {
		d.endWatch()
		_ = d.client.Close()
	}
	d.client = client.Keyspace(keyspace)
	return nil
}

func (d *driver) batch(keys []string, op func(string) larder.Op) (values []any, err error) {
	var ops []larder.Op
	for _, key := range keys {
		ops = append(ops, op(key))
	}
	for _, result := range d.client.Batch(ctx, ops...) {
		values, err = append(values, valueOf(result.Item)), errors.Join(err, result.Err)
	}
	return values, err
}

func (d *driver) setIf(compare larder.Compare, key, value string) ([]any, error) {
	result, err := d.client.Txn(ctx, larder.Txn{
		If: []larder.Compare{compare}, Then: []larder.Op{larder.Set(key, []byte(value))},
	})
	return one(result.Succeeded, err)
}

func (d *driver) startCounting(key string, threads int) {
	d.sums, d.failed = nil, 0
	d.stopped.Store(false)
	for range threads {
		d.counters.Go(func() {
			for !d.stopped.Load() {
				sum, err := d.client.Increment(ctx, key, 1)
				d.mutex.Lock()
				if err == nil {
					d.sums = append(d.sums, sum)
				} else {
					log.Print(err)
					d.failed++
				}
				d.mutex.Unlock()
			}
		})
	}
}

func (d *driver) lock(name string, ttl, wait time.Duration) ([]any, error) {
	take, waiting := d.client.TryLock, ctx
	if wait > 0 {
		limited, cancel := context.WithTimeout(ctx, wait)
		defer cancel()
		take, waiting = d.client.Lock, limited
	}
	lock, err := take(waiting, name, ttl)
	if err != nil {
		return nil, err
	}
	d.locks[name] = lock
	return one(lock.Token(), nil)
}

func (d *driver) watch(prefix string) error {
	d.endWatch()
	watching, cancel := context.WithCancel(ctx)
	var reader sync.WaitGroup
	d.endWatch = func() { cancel(); reader.Wait() }
	changes, err := d.client.Watch(watching, larder.WatchOptions{Prefix: prefix})
	if err != nil {
		return err
	}
	d.changes, d.watchErr = nil, nil
	reader.Go(func() {
		for change, err := range changes {
			d.mutex.Lock()
			d.changes, d.watchErr = append(d.changes, valueOf(change.Item)), err
			d.mutex.Unlock()
		}
	})
	return nil
}

func (d *driver) watchMany(key string, count int) (values []any, err error) {
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	watches := make([]iter.Seq2[larder.Change, error], count)
	for index := range watches {
		watches[index], err = d.client.Watch(watching, larder.WatchOptions{Key: key})
		if err != nil {
			return nil, err
		}
	}
	for _, command := range []string{"scan", "incr"} {
		if _, err := d.execute(command, []string{key}); err != nil {
			return nil, err
		}
	}
	for _, changes := range watches {
		for change, err := range changes {
			if err != nil {
				return nil, err
			}
			values = append(values, valueOf(change.Item))
			break
		}
	}
	return values, nil
}

func (d *driver) load(key, value string, threads int, pause time.Duration) ([]any, error) {
	var loads atomic.Int64
	load := func(context.Context) ([]byte, error) {
		loads.Add(1)
		time.Sleep(pause)
		return []byte(value), nil
	}
	values, failures := make([]any, threads), make([]error, threads)
	var callers sync.WaitGroup
	for index := range threads {
		callers.Go(func() {
			loaded, err := d.client.GetOrLoad(ctx, key, larder.LoadOptions{}, load)
			values[index], failures[index] = string(loaded), err
		})
	}
	callers.Wait()
	return append([]any{loads.Load()}, values...), errors.Join(failures...)
}

func main() {
	d := &driver{
		locks: map[string]*larder.Lock{}, background: map[string]*backgroundCall{},
		endWatch: func() {},
	}
	input := bufio.NewScanner(os.Stdin)
	input.Buffer(nil, 16<<20)
	for input.Scan() {
		command := strings.Split(input.Text(), " ")
		words, err := d.execute(command[0], command[1:])
		var failure *larder.Error
		if errors.As(err, &failure) {
			fmt.Printf("error %s %s %q\n", larder.WasApplied(err), failure.Reason, failure.Message)
		} else if err != nil {
			log.Fatal(err)
		} else {
			fmt.Println(append([]any{"ok"}, words...)...)
		}
	}
}
