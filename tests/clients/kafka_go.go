// Segment's kafka-go: manages a topic, writes with each codec, and reads with two members of a
// group, while one front end after the other is killed and started again. Its producer is not
// idempotent, so a record may be stored twice.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"time"

	"github.com/segmentio/kafka-go"
)

const (
	topic      = "kafka-go"
	group      = "readers"
	partitions = 4
	perCodec   = 50
)

var (
	background = context.Background()
	servers    = []string{os.Getenv("KAFKA_1"), os.Getenv("KAFKA_2")}
	codecs     = []kafka.Compression{0, kafka.Gzip, kafka.Snappy, kafka.Lz4, kafka.Zstd}
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func expect[T comparable](what string, found, wanted T) {
	if found != wanted {
		panic(fmt.Sprintf("%s: %v in place of %v", what, found, wanted))
	}
}

func waitUntil(what string, isSo func() bool) {
	for deadline := time.Now().Add(2 * time.Minute); !isSo(); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(deadline) {
			panic("waited in vain for " + what)
		}
	}
}

// A transport answers from its own copy of the metadata, so each step gets a new one.
func admin() *kafka.Client {
	return &kafka.Client{Addr: kafka.TCP(servers...), Transport: &kafka.Transport{}, Timeout: time.Minute}
}

func createTopic() {
	topics := []kafka.TopicConfig{{Topic: topic, NumPartitions: 2, ReplicationFactor: 3}}
	check(must(admin().CreateTopics(background, &kafka.CreateTopicsRequest{Topics: topics})).Errors[topic])
	grown := []kafka.TopicPartitionsConfig{{Name: topic, Count: partitions}}
	check(must(admin().CreatePartitions(background, &kafka.CreatePartitionsRequest{Topics: grown})).Errors[topic])

	change := kafka.IncrementalAlterConfigsRequestResource{
		ResourceType: kafka.ResourceTypeTopic,
		ResourceName: topic,
		Configs:      []kafka.IncrementalAlterConfigsRequestConfig{{Name: "retention.ms", Value: "86400000"}},
	}
	changes := &kafka.IncrementalAlterConfigsRequest{Resources: []kafka.IncrementalAlterConfigsRequestResource{change}}
	check(must(admin().IncrementalAlterConfigs(background, changes)).Resources[0].Error)

	asked := []kafka.DescribeConfigRequestResource{
		{ResourceType: kafka.ResourceTypeTopic, ResourceName: topic, ConfigNames: []string{"retention.ms"}},
	}
	settings := must(admin().DescribeConfigs(background, &kafka.DescribeConfigsRequest{Resources: asked}))
	expect("the retention", settings.Resources[0].ConfigEntries[0].ConfigValue, "86400000")
	listed := must(admin().Metadata(background, &kafka.MetadataRequest{Topics: []string{topic}}))
	expect("the partitions", len(listed.Topics[0].Partitions), partitions)
}

// The older interface of the library has encoders of its own.
func useConnection() {
	connection := must(kafka.DialLeader(background, "tcp", servers[0], topic, 0))
	defer connection.Close()
	check(connection.SetDeadline(time.Now().Add(time.Minute)))

	must(connection.WriteMessages(kafka.Message{Value: []byte("first")}))
	expect("the end", must(connection.ReadLastOffset()), 1)
	expect("the offset by time", must(connection.ReadOffset(time.UnixMilli(1))), 0)
	expect("the record", string(must(connection.ReadMessage(1<<20)).Value), "first")
}

func write(codec kafka.Compression) {
	writer := &kafka.Writer{
		Addr:         kafka.TCP(servers...),
		Topic:        topic,
		Balancer:     kafka.Murmur2Balancer{},
		Compression:  codec,
		RequiredAcks: kafka.RequireAll,
		BatchTimeout: 40 * time.Millisecond,
	}
	for number := range perCodec {
		value := []byte(fmt.Sprint(codec, number))
		waitUntil("a write", func() bool {
			err := writer.WriteMessages(background, kafka.Message{Key: value, Value: value})
			if err != nil {
				fmt.Println("writing again after", err)
			}
			return err == nil
		})
	}
	check(writer.Close())
}

func startReader(seen chan<- string) *kafka.Reader {
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers: servers, GroupID: group, Topic: topic, MaxWait: time.Second, CommitInterval: time.Second,
	})
	go func() {
		for {
			record, err := reader.ReadMessage(background)
			if err == nil {
				seen <- string(record.Value)
			} else if errors.Is(err, io.EOF) {
				return
			} else {
				fmt.Println("reading again after", err)
			}
		}
	}()
	return reader
}

// True if the group has committed the end of each partition.
func isCommitted() bool {
	numbers, ends := []int{}, []kafka.OffsetRequest{}
	for number := range partitions {
		numbers, ends = append(numbers, number), append(ends, kafka.LastOffsetOf(number))
	}
	client, lag := admin(), int64(0)

	listed := must(client.ListOffsets(background, &kafka.ListOffsetsRequest{Topics: map[string][]kafka.OffsetRequest{topic: ends}}))
	for _, partition := range listed.Topics[topic] {
		check(partition.Error)
		lag += partition.LastOffset
	}
	fetched := must(client.OffsetFetch(background, &kafka.OffsetFetchRequest{GroupID: group, Topics: map[string][]int{topic: numbers}}))
	for _, partition := range fetched.Topics[topic] {
		lag -= partition.CommittedOffset
	}
	return fetched.Error == nil && lag == 0
}

func hasBothMembers() bool {
	described := must(admin().DescribeGroups(background, &kafka.DescribeGroupsRequest{GroupIDs: []string{group}}))
	return described.Groups[0].GroupState == "Stable" && len(described.Groups[0].Members) == 2
}

func deleteAll() {
	listed := must(admin().ListGroups(background, &kafka.ListGroupsRequest{}))
	isOwn := func(it kafka.ListGroupsResponseGroup) bool { return it.GroupID == group }
	expect("the group is listed", slices.ContainsFunc(listed.Groups, isOwn), true)

	// A member whose coordinator was killed stays until its session ends.
	waitUntil("an empty group", func() bool {
		return must(admin().DeleteGroups(background, &kafka.DeleteGroupsRequest{GroupIDs: []string{group}})).Errors[group] == nil
	})
	check(must(admin().DeleteTopics(background, &kafka.DeleteTopicsRequest{Topics: []string{topic}})).Errors[topic])
	expect("the topics", len(must(admin().Metadata(background, &kafka.MetadataRequest{})).Topics), 0)
}

func main() {
	createTopic()
	useConnection()
	seen := make(chan string, 10_000)
	readers := []*kafka.Reader{startReader(seen), startReader(seen)}
	waitUntil("two members", hasBothMembers)

	losses := exec.Command("kafka_losses.sh")
	check(losses.Start())
	for _, codec := range codecs {
		write(codec)
	}
	check(losses.Wait())

	found := map[string]bool{}
	waitUntil("all records", func() bool {
		for len(seen) > 0 {
			found[<-seen] = true
		}
		return len(found) == 1+perCodec*len(codecs)
	})
	waitUntil("the commits", isCommitted)
	for _, reader := range readers {
		check(reader.Close())
	}
	deleteAll()
}
