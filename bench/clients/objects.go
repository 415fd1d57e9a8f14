// Workloads that use etcd as Kubernetes does.
package main

import (
	"fmt"
	"log"

	etcd "go.etcd.io/etcd/client/v3"
)

// updates: each worker replaces its own value of 2 KiB, on the condition that it is unchanged.
func updates(workers int) {
	value, clients, revisions := string(random(2048)), connect(len(addresses)), make([]int64, workers)
	loop(workers, 0, func(worker, n int) {
		kv, key := clients[worker%len(clients)], fmt.Sprint("object-", worker)
		transaction := kv.Txn(ctx)
		if n > 0 {
			transaction = transaction.If(etcd.Compare(etcd.ModRevision(key), "=", revisions[worker]))
		}

		response := must(transaction.Then(etcd.OpPut(key, value)).Else(etcd.OpGet(key)).Commit())
		if !response.Succeeded {
			log.Fatal("the condition failed for ", key)
		}
		revisions[worker] = response.Header.Revision
	})
}

// listPages: four clients read pages of 500 out of 100,000 keys, whose values have 512 B.
func listPages() {
	const keys, pageKeys, prefix = 100_000, 500, "paged/"
	value, clients := string(random(512)), connect(4)
	key := func(n int) string { return fmt.Sprintf("%s%06d", prefix, n) }

	stored := int(must(clients[0].Get(ctx, prefix, etcd.WithPrefix(), etcd.WithCountOnly())).Count)
	for puts := make([]etcd.Op, 100); stored < keys; stored += len(puts) {
		for i := range puts {
			puts[i] = etcd.OpPut(key(stored+i), value)
		}
		must(clients[0].Txn(ctx).Then(puts...).Commit())
	}

	rest := etcd.WithRange(etcd.GetPrefixRangeEnd(prefix))
	loop(len(clients), 0, func(worker, n int) {
		page := must(clients[worker].Get(ctx, key(n*37*pageKeys%keys), rest, etcd.WithLimit(pageKeys)))
		if len(page.Kvs) != pageKeys {
			log.Fatal("keys are missing")
		}
	})
}
