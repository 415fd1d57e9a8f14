// Keyspaces that exceed the memory, and many watchers.

package main

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"log"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcd "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	storedPrefix  = "stored/"
	watchedPrefix = "watched/"
	fillWorkers   = 6
	// fillBytes and fillKeysMax limit one transaction.
	fillBytes   = 512 << 10
	fillKeysMax = 128
	pageBytes   = 4 << 20
)

// storedKey spreads the numbers over the keyspace, so that no store gets its keys in order.
func storedKey(n int) string {
	hash := fnv.New64a()
	fmt.Fprint(hash, n)
	return fmt.Sprintf("%s%016x", storedPrefix, hash.Sum64()*0x9e3779b97f4a7c15)
}

// fillKeys puts LOAD_KEYS keys with random values of LOAD_VALUE_BYTES.
func fillKeys() {
	keyCount, valueBytes, clients := variable("KEYS"), variable("VALUE_BYTES"), connect(len(addresses))
	batch := min(fillKeysMax, max(1, fillBytes/valueBytes))
	var next atomic.Int64
	var group sync.WaitGroup
	times := make([][]time.Duration, fillWorkers)

	start, _ := begin()
	for worker := range fillWorkers {
		group.Go(func() {
			for first := int(next.Add(int64(batch))) - batch; first < keyCount; first = int(next.Add(int64(batch))) - batch {
				var puts []etcd.Op
				for n := first; n < min(first+batch, keyCount); n++ {
					puts = append(puts, etcd.OpPut(storedKey(n), string(random(valueBytes))))
				}
				before := time.Now()
				must(clients[worker%len(clients)].Txn(ctx).Then(puts...).Commit())
				times[worker] = append(times[worker], time.Since(before))
			}
		})
	}
	group.Wait()
	report(keyCount, start, times[0])
}

// getStored reads keys of fillKeys at random.
func getStored() {
	keyCount, valueBytes, clients := variable("KEYS"), variable("VALUE_BYTES"), connect(len(addresses))
	loop(64, 0, func(worker, _ int) {
		found := must(clients[worker%len(clients)].Get(ctx, storedKey(rand.N(keyCount)))).Kvs
		if len(found) != 1 || len(found[0].Value) != valueBytes {
			log.Fatal("a key is missing")
		}
	})
}

// listStored reads the keys of fillKeys in pages at one revision, as Kubernetes does, until the end or the deadline.
func listStored() {
	keyCount, kv := variable("KEYS"), connect(1)[0]
	pageKeys := min(10_000, max(1, pageBytes/variable("VALUE_BYTES")))
	rest, from, listed := etcd.WithRange(etcd.GetPrefixRangeEnd(storedPrefix)), storedPrefix, 0
	var revision int64
	var times []time.Duration

	start, isRunning := begin()
	for hasMore := true; hasMore && isRunning(); {
		before := time.Now()
		page := must(kv.Get(ctx, from, rest, etcd.WithLimit(int64(pageKeys)), etcd.WithRev(revision)))
		times = append(times, time.Since(before))
		if int(page.Count) != keyCount-listed {
			log.Fatalf("%d keys after the first %d", page.Count, listed)
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		listed, hasMore, from = listed+len(page.Kvs), page.More, string(page.Kvs[len(page.Kvs)-1].Key)+"\x00"
	}
	report(listed, start, times)
}

// awaitKey reports the time until the first endpoint serves a key of fillKeys.
func awaitKey() {
	start, _ := begin()
	for isServed := false; !isServed; time.Sleep(50 * time.Millisecond) {
		limited, cancel := context.WithTimeout(ctx, time.Second)
		// A new connection, since gRPC waits ever longer before it tries a failed one again.
		connection := dial(addresses[0])
		found, err := pb.NewKVClient(connection).Range(limited, &pb.RangeRequest{Key: []byte(storedKey(0))})
		isServed = err == nil && found.Count == 1
		cancel()
		check(connection.Close())
	}
	printResult(map[string]float64{"seconds": time.Since(start).Seconds()})
}

func dial(address string) *grpc.ClientConn {
	return must(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials())))
}

// openWatches opens LOAD_WATCHERS streams of one prefix, a hundred on each connection to the first endpoint.
func openWatches() (streams []pb.Watch_WatchClient) {
	create := &pb.WatchCreateRequest{Key: []byte(watchedPrefix), RangeEnd: []byte(etcd.GetPrefixRangeEnd(watchedPrefix))}
	var client pb.WatchClient
	for n := range variable("WATCHERS") {
		if n%100 == 0 {
			client = pb.NewWatchClient(dial(addresses[0]))
		}
		stream := must(client.Watch(ctx))
		check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		must(stream.Recv())
		streams = append(streams, stream)
	}
	return streams
}

// putWatchedKey repeats a put that a store refuses, or lets time out, since the watchers overload it.
func putWatchedKey(kv etcd.KV, number int, value string) {
	for {
		_, err := kv.Put(ctx, fmt.Sprint(watchedPrefix, number), value)
		if !errors.Is(err, rpctypes.ErrTimeout) && !errors.Is(err, rpctypes.ErrTooManyRequests) {
			check(err)
			return
		}
	}
}

// putWatched puts values of LOAD_VALUE_BYTES beside watchers that read nothing.
func putWatched() {
	streams, value, clients := openWatches(), string(random(variable("VALUE_BYTES"))), connect(len(addresses))
	loop(64, 0, func(worker, _ int) {
		putWatchedKey(clients[worker%len(clients)], worker, value)
	})
	for _, stream := range streams {
		check(stream.CloseSend())
	}
}

// fanOut counts the events that all watchers get, while puts go on as fast as they can.
func fanOut() {
	streams, value, clients := openWatches(), string(random(variable("VALUE_BYTES"))), connect(len(addresses))
	var events atomic.Int64
	for _, stream := range streams {
		go func() {
			for {
				events.Add(int64(len(must(stream.Recv()).Events)))
			}
		}()
	}

	start, isRunning := begin()
	for worker := range 16 {
		go func() {
			for isRunning() {
				putWatchedKey(clients[worker%len(clients)], worker, value)
			}
		}()
	}
	time.Sleep(duration)
	printResult(map[string]float64{"rate": float64(events.Load()) / time.Since(start).Seconds()})
}

// putTenants: each of LOAD_TENANTS users puts five times a second. The first one has LOAD_STORM_WORKERS instead,
// which put as fast as they can.
func putTenants() {
	value := string(random(128))
	clients := make([]*etcd.Client, variable("TENANTS"))
	for n := range clients {
		clients[n] = must(etcd.New(etcd.Config{Endpoints: addresses, Username: fmt.Sprint("tenant-", n), Password: "tenant"}))
		must(clients[n].Put(ctx, "key", value))
	}

	var stormPuts atomic.Int64
	var group sync.WaitGroup
	times := make([][]time.Duration, len(clients))
	start, isRunning := begin()
	for worker := range variable("STORM_WORKERS") {
		group.Go(func() {
			for ; isRunning(); stormPuts.Add(1) {
				must(clients[0].Put(ctx, fmt.Sprint("key-", worker), value))
			}
		})
	}
	for n := 1; n < len(clients); n++ {
		group.Go(func() {
			for isRunning() {
				time.Sleep(rand.N(400 * time.Millisecond))
				before := time.Now()
				must(clients[n].Put(ctx, "key", value))
				times[n] = append(times[n], time.Since(before))
			}
		})
	}
	group.Wait()

	_, p99 := percentiles(slices.Concat(times...))
	printResult(map[string]float64{"p99": p99, "storm_rate": float64(stormPuts.Load()) / time.Since(start).Seconds()})
}
