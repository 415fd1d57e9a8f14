// Steady writers, which report for how long a cluster took no write.

package main

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	etcd "go.etcd.io/etcd/client/v3"
)

const (
	// steadyPause is the mean time between two writes for each machine.
	steadyPause = 20 * time.Millisecond
	// readBackTime is the time that a cluster gets to list the writes afterwards.
	readBackTime = time.Minute
)

// acknowledgements has the time of each acknowledged write, by its key.
type acknowledgements map[string]time.Duration

// steadyPuts: a client at each endpoint puts new keys, and gives a put up after half a second.
func steadyPuts() {
	value, clients := string(random(variable("VALUE_BYTES"))), connect(len(addresses))
	for _, kv := range clients {
		must(kv.Put(ctx, "ready", ""))
	}

	put := func(_ context.Context, writer int, key string) error {
		limited, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
		defer cancel()
		_, err := clients[writer].Put(limited, key, value)
		return err
	}
	writeSteadily(len(clients), put, func(keys acknowledgements) int { return countMissingKeys(clients, keys) })
}

// steadyProduces: a producer for each of 12 partitions, which retries as the library does by default.
func steadyProduces() {
	const partitions = 12
	create(partitions)
	value, producers := random(variable("VALUE_BYTES")), []*kgo.Client{}
	for partition := range int32(partitions) {
		producer := client()
		check(producer.ProduceSync(ctx, &kgo.Record{Partition: partition}).FirstErr())
		producers = append(producers, producer)
	}

	produce := func(running context.Context, writer int, key string) error {
		// ProduceSync would outlast the run if its record is in flight.
		outcome := make(chan error, 1)
		record := &kgo.Record{Partition: int32(writer), Key: []byte(key), Value: value}
		producers[writer].Produce(ctx, record, func(_ *kgo.Record, err error) { outcome <- err })
		select {
		case err := <-outcome:
			return err
		case <-running.Done():
			return running.Err()
		}
	}
	writeSteadily(partitions, produce, countMissingRecords)
}

// writeSteadily reports the share of the seconds in which any write was acknowledged, the longest gap in
// seconds, and the number of acknowledged writes that are missing afterwards.
func writeSteadily(writers int, write func(context.Context, int, string) error, countMissing func(acknowledgements) int) {
	var group sync.WaitGroup
	var lock sync.Mutex
	acknowledged := acknowledgements{}
	pause := steadyPause * time.Duration(writers) / time.Duration(len(addresses))
	start, _ := begin()
	running, cancel := context.WithTimeout(ctx, duration)
	defer cancel()
	for writer := range writers {
		group.Go(func() {
			for n := 0; running.Err() == nil; n++ {
				key := fmt.Sprint("steady/", writer, "/", n)
				if write(running, writer, key) == nil {
					lock.Lock()
					acknowledged[key] = time.Since(start)
					lock.Unlock()
				}
				time.Sleep(pause)
			}
		})
	}
	group.Wait()

	var gap, last time.Duration
	seconds := map[time.Duration]bool{}
	for _, at := range slices.Sorted(maps.Values(acknowledged)) {
		if at < duration {
			gap, last, seconds[at/time.Second] = max(gap, at-last), at, true
		}
	}
	printResult(map[string]float64{
		"share": float64(len(seconds)) / duration.Seconds(),
		"gap":   max(gap, duration-last).Seconds(),
		"lost":  float64(countMissing(acknowledged)),
	})
}

// countMissingKeys returns the number of `keys` that the first endpoint to answer lacks, or -1 if none does.
func countMissingKeys(clients []*etcd.Client, keys acknowledgements) int {
	const attemptTime = 3 * time.Second
	for attempt := range int(readBackTime / attemptTime) {
		limited, cancel := context.WithTimeout(ctx, attemptTime)
		defer cancel()
		found, err := clients[attempt%len(clients)].Get(limited, "steady/", etcd.WithPrefix(), etcd.WithKeysOnly())
		if err == nil {
			for _, stored := range found.Kvs {
				delete(keys, string(stored.Key))
			}
			return len(keys)
		}
		<-limited.Done()
	}
	return -1
}

// countMissingRecords returns the number of `keys` that a consumer does not get, or -1 if it gets no record.
func countMissingRecords(keys acknowledgements) int {
	limited, cancel := context.WithTimeout(ctx, readBackTime)
	defer cancel()
	consumer, hasRead := client(kgo.ConsumeTopics(topic)), false
	for len(keys) > 0 && limited.Err() == nil {
		consumer.PollFetches(limited).EachRecord(func(record *kgo.Record) {
			hasRead = true
			delete(keys, string(record.Key))
		})
	}
	if len(keys) > 0 && !hasRead {
		return -1
	}
	return len(keys)
}
