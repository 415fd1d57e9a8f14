// A member of a share group with franz-go. The argument is the list of servers, and
// `share_consumers.py` has its rules.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

func verdictOn(job string, delivery int32) kgo.AckStatus {
	switch {
	case strings.HasPrefix(job, "bad"):
		return kgo.AckReject
	case strings.HasPrefix(job, "again") && delivery == 1:
		return kgo.AckRelease
	default:
		return kgo.AckAccept
	}
}

func main() {
	servers := kgo.SeedBrokers(strings.Split(os.Args[1], ",")...)
	client, err := kgo.NewClient(servers, kgo.ShareGroup("workers"), kgo.ConsumeTopics("jobs"))
	if err != nil {
		panic(err)
	}

	for {
		fetches := client.PollFetches(context.Background())
		fetches.EachError(func(topic string, partition int32, err error) {
			fmt.Fprintln(os.Stderr, topic, partition, err)
		})
		fetches.EachRecord(func(record *kgo.Record) {
			job, delivery := string(record.Value), record.DeliveryCount()
			fmt.Println(job, delivery)
			record.Ack(verdictOn(job, delivery))
		})
	}
}
