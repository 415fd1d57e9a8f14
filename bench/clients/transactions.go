// The workloads of transactions.py. Their records go to the topic `orders`, whose brokers are LOAD_BROKERS.

package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	etcd "go.etcd.io/etcd/client/v3"
)

const orders = "orders"

// An orderFunc updates one key or row on the condition that it is unchanged, and publishes the event with it.
type orderFunc func(event string)

// These become part of the report. They include the requests before "go".
var sentRecords, failedConditions, failedRequests atomic.Int64

func createOrders() {
	topic = orders
	create(variable("PARTITIONS"))
	fmt.Println("go\n{}")
}

func send(key, event string) etcd.Op { return etcd.OpPut("milonga:send/"+orders+"/"+key, event) }

// keyOrders returns a function for each client, with its own connection and key. An empty event sends no record.
func keyOrders() (clients []orderFunc) {
	value := string(random(128))
	for worker, kv := range connect(clientCount()) {
		key := fmt.Sprint("stock-", worker)
		revision := must(kv.Put(ctx, key, value)).Header.Revision

		clients = append(clients, func(event string) {
			steps := []etcd.Op{etcd.OpPut(key, value)}
			if event != "" {
				steps = append(steps, send(key, event))
			}

			limited, cancel := context.WithTimeout(ctx, 5*time.Second)
			defer cancel()
			answer, err := kv.Txn(limited).If(etcd.Compare(etcd.ModRevision(key), "=", revision)).Then(steps...).Commit()
			switch {
			case err != nil:
				failedRequests.Add(1) // The client logs it.
			case !answer.Succeeded:
				failedConditions.Add(1)
				revision = must(kv.Get(ctx, key)).Kvs[0].ModRevision
			default:
				sentRecords.Add(int64(len(steps) - 1))
				revision = answer.Header.Revision
			}
		})
	}
	return clients
}

// conditionalPuts: each client has one transaction in flight.
func conditionalPuts(event string) {
	clients := keyOrders()
	loop(len(clients), 0, func(worker, _ int) { clients[worker](event) })
}

// sends: LOAD_RECORDS records of 128 B with random keys, LOAD_BATCH in each transaction. No key is written.
func sends() {
	count, batch, event := variable("RECORDS"), variable("BATCH"), string(random(128))
	var taken atomic.Int64
	var group sync.WaitGroup

	fmt.Println("go")
	start := time.Now()
	for _, kv := range connect(clientCount()) {
		group.Go(func() {
			for {
				var steps []etcd.Op
				for len(steps) < batch && taken.Add(1) <= int64(count) {
					steps = append(steps, send(fmt.Sprintf("%x", random(8)), event))
				}
				if len(steps) == 0 {
					return
				}
				must(kv.Txn(ctx).Then(steps...).Commit())
			}
		})
	}
	group.Wait()
	printResult(map[string]float64{"rate": float64(count) / time.Since(start).Seconds()})
}

// pacedOrders: the clients take turns to place LOAD_RATE orders a second, and a consumer awaits each event.
func pacedOrders(clients []orderFunc) {
	interval, consumer := time.Second/time.Duration(variable("RATE")), consumerAtEnd(0)
	event := func(n int) string { return fmt.Sprintf("%0128d", n) }
	for n, order := range clients {
		order(event(n))
	}
	arrivalTimes(consumer, len(clients))

	fmt.Println("go")
	count, start := int(duration/interval), time.Now()
	requested, acknowledged := make([]time.Time, count), make([]time.Time, count)
	var group sync.WaitGroup
	for worker, order := range clients {
		group.Go(func() {
			for n := worker; n < count; n += len(clients) {
				time.Sleep(time.Until(start.Add(time.Duration(n) * interval)))
				requested[n] = time.Now()
				order(event(n))
				acknowledged[n] = time.Now()
			}
		})
	}
	arrived := arrivalTimes(consumer, count)
	group.Wait()

	result := map[string]float64{"count": float64(count), "rate": float64(count) / time.Since(start).Seconds()}
	for name, origins := range map[string][]time.Time{"request": requested, "ack": acknowledged} {
		var times []time.Duration
		for n, origin := range origins {
			times = append(times, arrived[n].Sub(origin))
		}
		result[name+"_p50"], result[name+"_p99"] = percentiles(times)
	}
	printResult(result)
}

// arrivalTimes waits for the events with the numbers below count. Each must come once.
func arrivalTimes(consumer *kgo.Client, count int) []time.Time {
	times := make([]time.Time, count)
	for count > 0 {
		for _, record := range poll(consumer) {
			n := must(strconv.Atoi(string(record.Value)))
			if !times[n].IsZero() {
				log.Fatalf("event %d came twice", n)
			}
			times[n] = time.Now()
			count--
		}
	}
	return times
}

// deliveries: the time from a plain produce until a consumer has it, in all partitions that the addresses lead.
func deliveries() {
	producer := client()
	metadata := must(kadm.NewClient(producer).Metadata(ctx, orders))
	var partitions []int32
	for _, broker := range metadata.Brokers {
		for number, partition := range metadata.Topics[orders].Partitions {
			if partition.Leader == broker.NodeID && slices.Contains(addresses, fmt.Sprint(broker.Host, ":", broker.Port)) {
				partitions = append(partitions, number)
			}
		}
	}
	if len(partitions) == 0 {
		log.Fatal("these brokers lead no partition")
	}

	consumer := consumerAtEnd(partitions...)
	loop(1, 5*time.Millisecond, func(_, _ int) {
		value := random(128)
		for _, partition := range partitions {
			record := &kgo.Record{Topic: orders, Partition: partition, Value: value}
			producer.Produce(ctx, record, func(_ *kgo.Record, err error) { check(err) })
		}

		for missing := len(partitions); missing > 0; {
			for _, record := range poll(consumer) {
				if slices.Equal(record.Value, value) {
					missing--
				}
			}
		}
	})
}

// countOrders reads the whole topic.
func countOrders() {
	fmt.Println("go")
	consumer, next, count := client(kgo.ConsumeTopics(orders)), map[int32]int64{}, 0.0
	for partition, end := range endOffsets(consumer) {
		for next[partition] < end.Offset {
			for _, record := range poll(consumer) {
				next[record.Partition] = record.Offset + 1
				count++
			}
		}
	}
	printResult(map[string]float64{"count": count})
}

func consumerAtEnd(partitions ...int32) *kgo.Client {
	brokers := kgo.SeedBrokers(strings.Split(os.Getenv("LOAD_BROKERS"), ",")...)
	ends, starts := endOffsets(client(brokers)), map[int32]kgo.Offset{}
	for _, partition := range partitions {
		starts[partition] = kgo.NewOffset().At(ends[partition].Offset)
	}
	return client(brokers, kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{orders: starts}))
}

func endOffsets(kafka *kgo.Client) map[int32]kadm.ListedOffset {
	ends := must(kadm.NewClient(kafka).ListEndOffsets(ctx, orders))
	check(ends.Error())
	return ends[orders]
}

func poll(consumer *kgo.Client) []*kgo.Record {
	limited, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()

	fetches := consumer.PollFetches(limited)
	if err := fetches.Err(); err != nil {
		log.Fatal("records are missing: ", err)
	}
	return fetches.Records()
}
