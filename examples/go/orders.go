// An order service without an outbox, and a consumer that counts each order exactly once.
//
//	go run . place shoes     takes one from /stock/shoes, and tells the topic `orders`
//	go run . ship            counts the orders in /shipped/ARTICLE, in the group `shipping`
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	etcd := must(clientv3.NewFromURL(cmp.Or(os.Getenv("ETCD_ADDRESS"), "127.0.0.1:2379")))
	defer etcd.Close()

	switch args := os.Args[1:]; {
	case len(args) == 2 && args[0] == "place":
		place(context.Background(), etcd, args[1])
	case len(args) == 1 && args[0] == "ship":
		ship(context.Background(), etcd)
	default:
		log.Fatal("usage: orders place ARTICLE | orders ship")
	}
}

// place lowers the stock and sends the order: both, or neither.
func place(ctx context.Context, etcd clientv3.KV, article string) {
	key := "/stock/" + article
	for {
		stock, unchanged := readNumber(ctx, etcd, key)
		if stock == 0 {
			log.Fatalf("%s: sold out", article)
		}

		order := etcd.Txn(ctx).If(unchanged).Then(
			clientv3.OpPut(key, fmt.Sprint(stock-1)),
			clientv3.OpPut("milonga:send/orders/"+article, "1"),
		)
		if must(order.Commit()).Succeeded {
			fmt.Printf("ordered %s, %d left\n", article, stock-1)
			return
		}
	}
}

// ship reads the partitions that the group assigns to this member, from their committed offsets.
func ship(ctx context.Context, etcd clientv3.KV) {
	consumer := must(kgo.NewClient(
		kgo.SeedBrokers(cmp.Or(os.Getenv("KAFKA_ADDRESS"), "127.0.0.1:9092")),
		kgo.ConsumerGroup("shipping"),
		kgo.ConsumeTopics("orders"),
		kgo.DisableAutoCommit(),            // Only shipOnce commits.
		kgo.SessionTimeout(10*time.Second), // The group waits this long for a killed member.
		kgo.Balancers(kgo.RangeBalancer()), // The default of the members in Python and Java.
	))
	for {
		fetches := consumer.PollFetches(ctx)
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		fetches.EachRecord(func(order *kgo.Record) { shipOnce(ctx, etcd, order) })
	}
}

// shipOnce counts an order and commits its offset: both, or neither. After a rebalance, two
// members may hold the same order. Only one finds the offset unchanged.
func shipOnce(ctx context.Context, etcd clientv3.KV, order *kgo.Record) {
	key := "/shipped/" + string(order.Key)
	offsetKey := fmt.Sprintf("milonga:offset/orders/%d/shipping", order.Partition)
	for {
		committed, offsetUnchanged := readNumber(ctx, etcd, offsetKey)
		if committed > order.Offset {
			return // It is counted already.
		}

		shipped, unchanged := readNumber(ctx, etcd, key)
		shipment := etcd.Txn(ctx).If(unchanged, offsetUnchanged).Then(
			clientv3.OpPut(key, fmt.Sprint(shipped+1)),
			clientv3.OpPut(offsetKey, fmt.Sprint(order.Offset+1)),
		)
		if must(shipment.Commit()).Succeeded {
			fmt.Printf("shipped %s, %d in all\n", order.Key, shipped+1)
			return
		}
	}
}

// readNumber returns the number in a key, or 0, and the condition that the key has not changed since.
func readNumber(ctx context.Context, etcd clientv3.KV, key string) (int64, clientv3.Cmp) {
	var number, revision int64
	if found := must(etcd.Get(ctx, key)).Kvs; len(found) > 0 {
		number, revision = must(strconv.ParseInt(string(found[0].Value), 10, 64)), found[0].ModRevision
	}
	return number, clientv3.Compare(clientv3.ModRevision(key), "=", revision)
}

// must ends the program after an error, which never leaves half of a transaction behind.
func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}
