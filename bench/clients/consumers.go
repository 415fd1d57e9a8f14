// Workloads of Kafka's consumers.
package main

import (
	"encoding/binary"
	"fmt"
	"log"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// A backlog is the content of a topic that is read many times.
type backlog struct {
	partitions, recordsEach, recordBytes int
	isUnbatched                          bool // Each record is a batch of its own.
}

var smallBatches = backlog{partitions: 16, recordsEach: 2000, recordBytes: 128, isUnbatched: true}

// prepare fills the topic without reading it, so no server has it in a cache of its own.
func (b backlog) prepare() {
	start, _ := begin()
	b.fill()
	report(b.partitions*b.recordsEach, start, []time.Duration{time.Since(start)})
}

// fill writes the records, unless an earlier run has.
func (b backlog) fill() {
	create(b.partitions)
	ends := must(kadm.NewClient(client()).ListEndOffsets(ctx, topic))
	check(ends.Error())

	var producers sync.WaitGroup
	for partition, end := range ends[topic] {
		producers.Go(func() {
			producer, value := client(), random(b.recordBytes)
			defer producer.Close()
			for range b.recordsEach - int(end.Offset) {
				producer.Produce(ctx, &kgo.Record{Partition: partition, Value: value}, mustSucceed)
				if b.isUnbatched {
					check(producer.Flush(ctx))
				}
			}
			check(producer.Flush(ctx))
		})
	}
	producers.Wait()
}

// replay: one new consumer after the other reads the whole topic. The rate is of records, the times are of consumers.
func (b backlog) replay() {
	b.fill()
	total := b.partitions * b.recordsEach

	var times []time.Duration
	start, isRunning := begin()
	for len(times) == 0 || isRunning() {
		before, consumer := time.Now(), client(kgo.ConsumeTopics(topic), kgo.FetchMaxWait(10*time.Millisecond))
		next := make([]int64, b.partitions)
		for left := total; left > 0; {
			mustPoll(consumer).EachRecord(func(record *kgo.Record) {
				if record.Offset != next[record.Partition] || len(record.Value) != b.recordBytes {
					log.Fatalf("wrong record at offset %d of partition %d", record.Offset, record.Partition)
				}
				next[record.Partition]++
				left--
			})
		}
		times = append(times, time.Since(before))
		consumer.Close()
	}
	report(total*len(times), start, times)
}

// mustPoll ends its goroutine once the consumer is closed.
func mustPoll(consumer *kgo.Client) kgo.Fetches {
	fetches := consumer.PollFetches(ctx)
	if fetches.IsClientClosed() {
		runtime.Goexit()
	}
	check(fetches.Err())
	return fetches
}

// createUnused makes a topic whose name no earlier run has had, and so no group either.
func createUnused(partitions int) {
	topic = fmt.Sprintf("%s-%x", topic, random(4))
	create(partitions)
}

// tailGroups: a producer sends one record to each of 16 partitions, and waits until all groups have them.
func tailGroups(groups int) {
	const partitions = 16
	createUnused(partitions)

	var unread sync.WaitGroup
	for group := range groups {
		consumer := client(kgo.ConsumeTopics(topic), kgo.ConsumerGroup(fmt.Sprint(topic, "-", group)))
		defer consumer.Close()
		go func() {
			for {
				unread.Add(-mustPoll(consumer).NumRecords())
			}
		}()
	}

	value, producer := random(1024), client()
	loop(1, 0, func(_, _ int) {
		unread.Add(groups * partitions)
		check(producer.ProduceSync(ctx, oneEach(partitions, value)...).FirstErr())
		unread.Wait()
	})
}

// shareGroup: 200 jobs are on their way through four partitions. One is done when a worker has received it.
// Each poll accepts the jobs of the one before.
func shareGroup(workers int) {
	const partitions, senders = 4, 200
	createUnused(partitions)
	producer := client()
	startAtEarliest(producer, topic)

	var received [senders]chan struct{}
	for sender := range received {
		received[sender] = make(chan struct{}, 1)
	}
	var isMeasuring atomic.Bool
	checkAcks := func(_ *kgo.Client, results kgo.ShareAckResults) {
		if isMeasuring.Load() {
			check(results.Error())
		}
	}
	for range workers {
		worker := client(kgo.ConsumeTopics(topic), kgo.ShareGroup(topic), kgo.ShareAckCallback(checkAcks))
		defer worker.Close()
		go func() {
			for {
				mustPoll(worker).EachRecord(func(job *kgo.Record) {
					if !isMeasuring.Load() {
						return
					}
					if job.DeliveryCount() > 1 {
						log.Fatal("a job was delivered twice")
					}
					received[binary.BigEndian.Uint16(job.Key)] <- struct{}{}
				})
			}
		}()
	}
	time.Sleep(6 * time.Second) // Workers get their partitions with their second heartbeat.

	value := random(128)
	isMeasuring.Store(true)
	defer isMeasuring.Store(false)
	loop(senders, 0, func(sender, _ int) {
		key := binary.BigEndian.AppendUint16(nil, uint16(sender))
		producer.Produce(ctx, &kgo.Record{Partition: int32(sender % partitions), Key: key, Value: value}, mustSucceed)
		<-received[sender]
	})
}

func startAtEarliest(admin *kgo.Client, group string) {
	request := kmsg.NewPtrIncrementalAlterConfigsRequest()
	request.Resources = []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig,
		ResourceName: group,
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{
			{Name: "share.auto.offset.reset", Value: kmsg.StringPtr("earliest")},
		},
	}}
	check(kerr.ErrorForCode(must(request.RequestWith(ctx, admin)).Resources[0].ErrorCode))
}

// commits: each group has its own connection, and commits the offsets of four partitions.
func commits(groups int, pause time.Duration) {
	const partitions = 4
	create(partitions)
	admins := make([]*kadm.Client, groups)
	for group := range admins {
		admins[group] = kadm.NewClient(client())
	}

	loop(groups, pause, func(group, n int) {
		offsets := kadm.Offsets{}
		for partition := range int32(partitions) {
			offsets.Add(kadm.Offset{Topic: topic, Partition: partition, At: int64(n), LeaderEpoch: -1})
		}
		check(admins[group].CommitAllOffsets(ctx, fmt.Sprint(topic, "-", group), offsets))
	})
}
