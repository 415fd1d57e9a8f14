// Command load runs one workload against brokers of Kafka's protocol, endpoints of etcd's or PostgreSQL,
// and prints one line of JSON. Any failed operation ends it with an error, but conditional puts count theirs.
//
//	load WORKLOAD ADDRESS[,ADDRESS…] SECONDS [TOPIC-SETTING=VALUE…]
//
// With LOAD_LOGIN=USER:PASSWORD in the environment, its clients log in.
// With LOAD_LOGIN=TOKEN, etcd's clients send that token with each call, and do not log in.
// LOAD_CLIENTS is the number of clients of the workloads that end in -n.
package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/credentials"
	"google.golang.org/grpc"
)

var (
	ctx       = context.Background()
	addresses []string
	duration  time.Duration
	topic     string
	settings  = map[string]*string{}

	user, password, logsIn = strings.Cut(os.Getenv("LOAD_LOGIN"), ":")
)

func main() {
	addresses, duration = strings.Split(os.Args[2], ","), must(time.ParseDuration(os.Args[3]+"s"))
	topic = cmp.Or(os.Getenv("LOAD_TOPIC"), os.Args[1])
	for _, setting := range os.Args[4:] {
		name, value, _ := strings.Cut(setting, "=")
		settings[name] = &value
		topic += "-" + name
	}
	map[string]func(){
		"produce-one":    func() { produce(1) },
		"produce-100":    func() { produce(100) },
		"bulk-16":        func() { bulk(16, 1024) },
		"bulk-1000":      func() { bulk(1000, 100) },
		"transaction":    transaction,
		"end-to-end":     endToEnd,
		"put-one":        func() { keys(1, 1, true) },
		"put-256":        func() { keys(3, 256, true) },
		"put-100-conns":  func() { keys(100, 100, true) },
		"get-256":        func() { keys(3, 256, false) },
		"watch":          watch,
		"update-64":      func() { updates(64) },
		"list":           listPages,
		"replay-small":   smallBatches.replay,
		"fill-small":     smallBatches.prepare,
		"steady-1000":    func() { steady(1000) },
		"replay-bulk":    backlog{partitions: 16, recordsEach: 20_000, recordBytes: 1024}.replay,
		"replay-quiet":   backlog{partitions: 1, recordsEach: 200, recordBytes: 128, isUnbatched: true}.replay,
		"tail-10-groups": func() { tailGroups(10) },
		"share-50":       func() { shareGroup(50) },
		"commit-100":     func() { commits(100, 0) },
		"commit-paced":   func() { commits(1, 5*time.Millisecond) },
		"produce-n":      func() { produce(clientCount()) },
		"put-n":          func() { keys(clientCount(), clientCount(), true) },
		"insert-n":       func() { insert(clientCount()) },
		"put-paced":      pacedPuts,
		"put-retried":    retriedPuts,
		"put-steady":     steadyPuts,
		"put-overload":   overloadPuts,
		"produce-steady": steadyProduces,
		"produce-paced":  pacedProduces,
		"produce-wide":   func() { produceWide(variable("PARTITIONS")) },
		"list-json":      listJSON,
		"flood-kafka":    func() { flood(guessAtKafka) },
		"flood-etcd":     func() { flood(guessAtEtcd()) },
		"create-orders":  createOrders,
		"count-orders":   countOrders,
		"put-if-n":       func() { conditionalPuts("") },
		"put-send-n":     func() { conditionalPuts(string(random(128))) },
		"send-n":         sends,
		"order-keys-n":   func() { pacedOrders(keyOrders()) },
		"order-rows-n":   func() { pacedOrders(rowOrders()) },
		"deliveries":     deliveries,
		"fill-keys":      fillKeys,
		"get-stored":     getStored,
		"list-stored":    listStored,
		"await-key":      awaitKey,
		"put-watched":    putWatched,
		"fan-out":        fanOut,
		"put-tenants":    putTenants,
	}[os.Args[1]]()
}

func clientCount() int { return variable("CLIENTS") }

func variable(name string) int { return must(strconv.Atoi(os.Getenv("LOAD_" + name))) }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T { check(err); return value }

func random(size int) []byte {
	value := make([]byte, size)
	rand.Read(value)
	return value
}

func mustSucceed(_ *kgo.Record, err error) { check(err) }

// begin prints "go", and starts the measured time. A duration of 0 lasts until the standard input ends.
func begin() (start time.Time, isRunning func() bool) {
	var held atomic.Bool
	if duration == 0 {
		held.Store(true)
		go func() { io.Copy(io.Discard, os.Stdin); held.Store(false) }()
	}

	fmt.Println("go")
	start = time.Now()
	return start, func() bool { return held.Load() || time.Since(start) < duration }
}

// loop runs the operation once in each worker, and then repeats it for the measured time.
func loop(workers int, pause time.Duration, operation func(worker, n int)) {
	var group sync.WaitGroup
	for worker := range workers {
		group.Go(func() { operation(worker, 0) })
	}
	group.Wait()

	times := make([][]time.Duration, workers)
	start, isRunning := begin()
	for worker := range workers {
		group.Go(func() {
			for n := 1; isRunning(); n++ {
				time.Sleep(pause * time.Duration(n%7) / 3)
				before := time.Now()
				operation(worker, n)
				times[worker] = append(times[worker], time.Since(before))
			}
		})
	}
	group.Wait()
	all := slices.Concat(times...)
	report(len(all), start, all)
}

func report(count int, start time.Time, times []time.Duration) {
	result := map[string]float64{"count": float64(count), "rate": float64(count) / time.Since(start).Seconds()}
	result["p50"], result["p99"] = percentiles(times)
	result["max"] = slices.Max(times).Seconds() * 1e3
	result["sent"], result["errors"] = float64(sentRecords.Load()), float64(failedRequests.Load())
	result["failed_conditions"] = float64(failedConditions.Load())
	printResult(result)
}

func percentiles(times []time.Duration) (p50Ms, p99Ms float64) {
	slices.Sort(times)
	return times[len(times)/2].Seconds() * 1e3, times[len(times)*99/100].Seconds() * 1e3
}

func printResult(result map[string]float64) { check(json.NewEncoder(os.Stdout).Encode(result)) }

// client is idempotent, with acks=all and no compression.
func client(options ...kgo.Opt) *kgo.Client {
	if logsIn {
		options = append(options, kgo.SASL(scram.Auth{User: user, Pass: password}.AsSha256Mechanism()))
	}
	return must(kgo.NewClient(append([]kgo.Opt{kgo.SeedBrokers(addresses...), kgo.DefaultProduceTopic(topic),
		kgo.ProducerLinger(0), kgo.MetadataMinAge(200 * time.Millisecond), kgo.ProducerBatchCompression(kgo.NoCompression()),
		kgo.RecordPartitioner(kgo.ManualPartitioner())}, options...)...))
}

func create(partitions int) {
	_, err := kadm.NewClient(client()).CreateTopic(ctx, int32(partitions), 3, settings, topic)
	if !errors.Is(err, kerr.TopicAlreadyExists) {
		check(err)
		time.Sleep(2 * time.Second)
	}
}

func oneEach(partitions int, value []byte) (records []*kgo.Record) {
	for partition := range partitions {
		records = append(records, &kgo.Record{Partition: int32(partition), Value: value})
	}
	return records
}

// produce: each producer has its own connections and one record of 128 B in flight.
func produce(producers int) {
	create(16)
	value, clients := random(128), []*kgo.Client{}
	for range producers {
		clients = append(clients, client())
	}
	loop(producers, 0, func(worker, _ int) {
		check(clients[worker].ProduceSync(ctx, &kgo.Record{Partition: int32(worker % 16), Value: value}).FirstErr())
	})
}

// bulk: one producer with 20,000 records in flight, spread evenly over the partitions.
func bulk(partitions, size int) {
	create(partitions)
	value, producer := random(size), client(kgo.ProducerLinger(5*time.Millisecond), kgo.MaxBufferedRecords(20000))
	check(producer.ProduceSync(ctx, oneEach(partitions, value)...).FirstErr())

	var done atomic.Int64
	var times []time.Duration
	start, isRunning := begin()
	for n := 0; n%100 != 0 || isRunning(); n++ {
		producer.Produce(ctx, &kgo.Record{Partition: int32(n % partitions), Value: value}, func(record *kgo.Record, err error) {
			check(err)
			if done.Add(1)%97 == 0 { // Promises run one at a time.
				times = append(times, time.Since(record.Timestamp))
			}
		})
	}
	check(producer.Flush(ctx))
	report(int(done.Load()), start, times)
}

// steady: each partition gets a record of 100 B twice a second, whatever the brokers could take.
func steady(partitions int) {
	create(partitions)
	value, producer := random(100), client(kgo.ProducerLinger(5*time.Millisecond))
	check(producer.ProduceSync(ctx, oneEach(partitions, value)...).FirstErr())

	start, isRunning := begin()
	sent := 0
	for ; isRunning(); time.Sleep(20 * time.Millisecond) {
		for due := int(time.Since(start).Seconds() * float64(2*partitions)); sent < due; sent++ {
			producer.Produce(ctx, &kgo.Record{Partition: int32(sent % partitions), Value: value}, mustSucceed)
		}
	}
	check(producer.Flush(ctx))
	report(sent, start, []time.Duration{time.Since(start)})
}

// transaction: one record into each of 16 partitions, then a commit.
func transaction() {
	create(16)
	value, producer := random(128), client(kgo.TransactionalID(topic))
	loop(1, 0, func(_, _ int) {
		check(producer.BeginTransaction())
		check(producer.ProduceSync(ctx, oneEach(16, value)...).FirstErr())
		check(producer.EndTransaction(ctx, kgo.TryCommit))
	})
}

// endToEnd: the time from a send until a consumer has the record, about 30 times a second.
func endToEnd() {
	create(3)
	producer, consumer := client(), client(kgo.ConsumeTopics(topic))
	loop(1, 30*time.Millisecond, func(_, n int) {
		value := random(128)
		producer.Produce(ctx, &kgo.Record{Partition: int32(n % 3), Value: value}, mustSucceed)
		for !slices.ContainsFunc(consumer.PollFetches(ctx).Records(), func(r *kgo.Record) bool { return slices.Equal(r.Value, value) }) {
		}
	})
}

func connect(count int) (clients []*etcd.Client) {
	for n := range count {
		config := etcd.Config{Endpoints: []string{addresses[n%len(addresses)]}, Username: user, Password: password}
		if user != "" && !logsIn {
			token := credentials.NewPerRPCCredentialBundle()
			token.UpdateAuthToken(user)
			config.DialOptions = append(config.DialOptions, grpc.WithPerRPCCredentials(token.PerRPCCredentials()))
		}
		clients = append(clients, must(etcd.New(config)))
	}
	return clients
}

// keys: puts or linearizable gets of 128 B, on connections that are spread over the endpoints.
func keys(connections, workers int, writes bool) {
	value, clients := string(random(128)), connect(connections)
	loop(workers, 0, func(worker, n int) {
		kv, key := clients[worker%connections], "key-"+strconv.Itoa(worker)
		if writes || n == 0 {
			must(kv.Put(ctx, key, value))
		} else if string(must(kv.Get(ctx, key)).Kvs[0].Value) != value {
			log.Fatal("wrong value")
		}
	})
}

// listJSON: eight clients read 1,000 keys at a time as JSON, which they do not parse.
func listJSON() {
	const count = 1000
	kv := connect(1)[0]
	for n := must(kv.Get(ctx, "l", etcd.WithPrefix(), etcd.WithCountOnly())).Count; n < count; n++ {
		must(kv.Put(ctx, fmt.Sprint("listed-", n), string(random(128))))
	}
	web := http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 8}}
	loop(8, 0, func(_, _ int) {
		fromLToM := strings.NewReader(`{"key": "bA==", "range_end": "bQ=="}`)
		response := must(web.Post("http://"+addresses[0]+"/v3/kv/range", "application/json", fromLToM))
		defer response.Body.Close()
		if must(io.Copy(io.Discard, response.Body)) < count*128 {
			log.Fatal("keys are missing: ", response.Status)
		}
	})
}

// pacedPuts: one client, with a mean pause of 5 ms between its puts.
func pacedPuts() {
	value, kv := string(random(128)), connect(1)[0]
	loop(1, 5*time.Millisecond, func(_, _ int) { must(kv.Put(ctx, "paced", value)) })
}

// retriedPuts is like pacedPuts, but repeats a put after an error, or after half a second.
func retriedPuts() {
	value, kv := string(random(128)), connect(1)[0]
	attempt := func() error {
		limited, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
		defer cancel()
		_, err := kv.Put(limited, "paced", value)
		return err
	}
	loop(1, 5*time.Millisecond, func(_, _ int) {
		for attempt() != nil {
			time.Sleep(10 * time.Millisecond)
		}
	})
}

// pacedProduces: one producer writes to each of 12 partitions, and so to all brokers, with a mean pause of 5 ms.
func pacedProduces() {
	create(12)
	value, producer := random(128), client()
	loop(1, 5*time.Millisecond, func(_, _ int) { check(producer.ProduceSync(ctx, oneEach(12, value)...).FirstErr()) })
}

// produceWide: one record for each of so many partitions, once. They are in topics of 100.
func produceWide(partitions int) {
	const topicPartitions = 100
	admin, value := kadm.NewClient(client()), random(128)
	existing := must(admin.ListTopics(ctx))

	var records []*kgo.Record
	for n := range partitions {
		name := fmt.Sprint(topic, "-", n/topicPartitions)
		if n%topicPartitions == 0 && !existing.Has(name) {
			must(admin.CreateTopic(ctx, topicPartitions, 3, settings, name))
		}
		records = append(records, &kgo.Record{Topic: name, Partition: int32(n % topicPartitions), Value: value})
	}

	start, _ := begin()
	check(client().ProduceSync(ctx, records...).FirstErr())
	report(partitions, start, []time.Duration{time.Since(start)})
}

// watch: the time from a put at one endpoint until a watcher at another has the event.
func watch() {
	clients := connect(2)
	events := clients[1].Watch(ctx, "watched", etcd.WithCreatedNotify())
	<-events
	loop(1, 30*time.Millisecond, func(_, n int) {
		must(clients[0].Put(ctx, "watched", strconv.Itoa(n)))
		if event := <-events; string(event.Events[0].Kv.Value) != strconv.Itoa(n) {
			log.Fatal("wrong event")
		}
	})
}
