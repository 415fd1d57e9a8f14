// Sarama, a client for Go: writes with each codec, and reads with two members of a group, while one
// front end after the other is killed and started again. The argument is its `Config.Version`.
package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"time"

	"github.com/IBM/sarama"
)

const perCodec = 50

func check(err error) {
	if err != nil {
		panic(err)
	}
}

type member struct{ seen chan string }

func (member) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (member) Cleanup(sarama.ConsumerGroupSession) error { return nil }
func (m member) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for record := range claim.Messages() {
		m.seen <- string(record.Value)
		session.MarkMessage(record, "")
	}
	return nil
}

func write(servers []string, config *sarama.Config, topic string, codec sarama.CompressionCodec) {
	config.Producer.Compression = codec
	producer, err := sarama.NewSyncProducer(servers, config)
	check(err)
	for number := 0; number < perCodec; number++ {
		value := sarama.StringEncoder(fmt.Sprint(codec, number))
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{Topic: topic, Value: value})
		check(err)
		time.Sleep(40 * time.Millisecond)
	}
	check(producer.Close())
}

func main() {
	servers, topic := []string{os.Getenv("KAFKA_1"), os.Getenv("KAFKA_2")}, "sarama-"+os.Args[1]
	version, err := sarama.ParseKafkaVersion(os.Args[1])
	check(err)
	config := sarama.NewConfig()
	config.Version = version
	config.Net.MaxOpenRequests = 1
	config.Producer.Idempotent = true
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Retry.Max = 300
	config.Producer.Return.Successes = true
	config.Consumer.Offsets.Initial = sarama.OffsetOldest

	admin, err := sarama.NewClusterAdmin(servers, config)
	check(err)
	check(admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: 4, ReplicationFactor: 1}, false))
	// Two front ends stand for three copies, so an id repeats among the replicas.
	topics, err := admin.ListTopics()
	check(err)
	if topics[topic].ReplicationFactor != 3 {
		panic(fmt.Sprint("the replicas are ", topics[topic].ReplicaAssignment))
	}
	seen := make(chan string, 1000)
	for count := 0; count < 2; count++ {
		group, err := sarama.NewConsumerGroup(servers, topic, config)
		check(err)
		go func() {
			for {
				// An error ends a session only: a front end may have died.
				if err := group.Consume(context.Background(), []string{topic}, member{seen}); err != nil {
					fmt.Println("again after", err)
					time.Sleep(200 * time.Millisecond)
				}
			}
		}()
	}
	losses := exec.Command("kafka_losses.sh")
	check(losses.Start())
	codecs := []sarama.CompressionCodec{
		sarama.CompressionNone, sarama.CompressionGZIP, sarama.CompressionSnappy, sarama.CompressionLZ4,
		sarama.CompressionZSTD}
	for _, codec := range codecs {
		write(servers, config, topic, codec)
	}
	check(losses.Wait())

	found := map[string]bool{}
	for len(found) < perCodec*len(codecs) {
		select {
		case value := <-seen:
			found[value] = true
		case <-time.After(time.Minute):
			panic("only " + strconv.Itoa(len(found)) + " records were read")
		}
	}
	client, err := sarama.NewClient(servers, config)
	check(err)
	ends := int64(0)
	for partition := int32(0); partition < 4; partition++ {
		end, err := client.GetOffset(topic, partition, sarama.OffsetNewest)
		check(err)
		ends += end
		first, err := client.GetOffset(topic, partition, 1)
		check(err)
		if first != 0 {
			panic(fmt.Sprint("the search by time found ", first))
		}
	}
	if ends != int64(len(found)) {
		panic(fmt.Sprint(ends, " records of ", len(found)))
	}
	// The members commit once a second. A request without topics lists all offsets of the group.
	for attempt, committed := 0, int64(0); committed != ends; attempt++ {
		if attempt == 60 {
			panic(fmt.Sprint("offsets of ", committed, " records of ", ends))
		}
		time.Sleep(time.Second)
		committed = 0
		coordinator, err := client.Coordinator(topic)
		check(err)
		all := &sarama.OffsetFetchRequest{Version: 2, ConsumerGroup: topic}
		if offsets, err := coordinator.FetchOffset(all); err == nil {
			for _, partition := range offsets.Blocks[topic] {
				committed += partition.Offset
			}
		}
	}
}
