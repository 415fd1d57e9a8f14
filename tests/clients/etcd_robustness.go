// The judge of etcd_robustness.py: etcd_robustness [FLAGS] ENDPOINT...
//
// It runs the clients of etcd's robustness tests until its input ends. It then gives their history
// to the validation of those tests, and prints the verdict as JSON.
//
// That validation takes the order of changes from etcd's write-ahead log, which Milonga does not
// have. A watch from the first revision stands in for it. A wrong order cannot hide a violation of
// linearizability: it only fixes the outcomes of requests that got no answer.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
	"golang.org/x/time/rate"
)

const (
	judgeTimeout = 5 * time.Minute
	watchTimeout = 2 * time.Minute
	lastKey      = "the end"
)

var kindsOfTraffic = map[string]traffic.Traffic{"etcd": traffic.EtcdPutDeleteLease, "kubernetes": traffic.Kubernetes}

func main() {
	kind := flag.String("traffic", "etcd", "etcd or kubernetes")
	picture := flag.String("picture", "history.html", "file for Porcupine's picture of a history that it rejects")
	plant := flag.Bool("plant", false, "also judges the history with serializable reads that pass for linearizable ones")
	flag.Parse()

	logger := must(zap.NewDevelopment())
	run := testRun{
		endpoints: flag.Args(),
		traffic:   kindsOfTraffic[*kind],
		clients:   client.NewSet(identity.NewIDProvider(), time.Now()),
		finish:    make(chan struct{}),
	}
	run.record(logger, *plant)

	reports := run.clients.Reports()
	changes := toRequests(run.events, reports)
	config := validate.Config{ExpectRevisionUnique: run.traffic.ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(logger, config, reports, changes, judgeTimeout)
	check(result.Assumptions.Error())
	if result.Linearization.Status == validate.Failure {
		check(porcupine.VisualizePath(result.Linearization.Model, result.Linearization.Info, *picture))
	}

	verdict := countOperations(reports)
	verdict["linearizability"] = result.Linearization.String()
	verdict["watches"] = result.Watch.String()
	verdict["old_revisions"] = result.Serializable.String()
	if *plant {
		planted := validate.ValidateAndReturnVisualize(logger, config, append(reports, run.planted), changes, judgeTimeout)
		verdict["with_stale_reads"] = planted.Linearization.String()
	}
	check(json.NewEncoder(os.Stdout).Encode(verdict))
}

type testRun struct {
	endpoints []string
	traffic   traffic.Traffic
	clients   *client.ClientSet
	finish    chan struct{}
	// All changes in their order, and the revision of the last one.
	events  []*clientv3.Event
	watched atomic.Int64
	planted report.ClientReport
}

// record runs all clients until the input ends.
func (run *testRun) record(logger *zap.Logger, plant bool) {
	ctx := context.Background()
	check(traffic.CheckEmptyDatabaseAtStart(ctx, logger, run.endpoints, run.clients))

	var writers, watcher sync.WaitGroup
	profile, keys, storage := traffic.KeyValueMedium, traffic.NewKeyStore(10, "key"), traffic.NewKubernetesStorage()
	limiter := rate.NewLimiter(rate.Limit(profile.MaximalQPS), profile.BurstableQPS)
	check(traffic.SimulateKeyValueTraffic(ctx, &writers, &profile, run.endpoints, run.clients, run.traffic, traffic.RunTrafficLoopParam{
		QPSLimiter:                         limiter,
		IDs:                                run.clients.IdentityProvider(),
		LeaseIDStorage:                     identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(profile.MaxNonUniqueRequestConcurrency),
		KeyStore:                           keys,
		Storage:                            storage,
		Finish:                             run.finish,
	}))
	check(traffic.SimulateWatchTraffic(ctx, &writers, &traffic.WatchDefault, run.endpoints, run.clients, run.traffic, traffic.RunWatchLoopParam{
		Config:     traffic.WatchDefault,
		QPSLimiter: limiter,
		KeyStore:   keys,
		Storage:    storage,
		Finish:     run.finish,
		Logger:     logger,
	}))
	watcher.Go(run.watchAll)

	// The watches of the traffic are short. These stay at their machine through all its faults.
	lastRevision := make(chan int64, 1)
	watcher.Go(func() {
		check(client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg:              logger,
			Endpoints:       run.endpoints,
			MaxRevisionChan: lastRevision,
			ClientSet:       run.clients,
		}))
	})

	writers.Go(run.compact)
	if plant {
		writers.Go(run.readStale)
	}

	fmt.Println("begun")
	must(io.Copy(io.Discard, os.Stdin))
	close(run.finish)
	writers.Wait()

	lastRevision <- must(must(run.clients.NewClient(run.endpoints)).Put(ctx, lastKey, "1")).Header.Revision
	stalled := time.AfterFunc(watchTimeout, func() { log.Fatal("a watch has not reached the last revision") })
	watcher.Wait()
	stalled.Stop()
}

// watchAll collects the events up to that of lastKey. It leaves an endpoint that falls silent.
func (run *testRun) watchAll() {
	run.watched.Store(1)
	for turn := 0; ; turn++ {
		etcd := run.connect(turn)
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		for answer := range etcd.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(run.watched.Load()+1)) {
			for _, event := range answer.Events {
				run.events = append(run.events, event)
				run.watched.Store(event.Kv.ModRevision)
			}
			if answer.CompactRevision != 0 {
				log.Fatalf("revision %d is compacted, although no client has asked for that", run.watched.Load()+1)
			}
		}
		cancel()
		etcd.Close()

		if len(run.events) > 0 && string(run.events[len(run.events)-1].Kv.Key) == lastKey {
			return
		}
	}
}

// compact stays behind watchAll. It repeats a request until that has an answer, since no watch
// shows whether it has taken effect.
func (run *testRun) compact() {
	ctx, etcd := context.Background(), must(run.clients.NewClient(run.endpoints))
	for run.pause(traffic.CompactionDefault.Period) {
		revision := max(1, run.watched.Load()-rand.Int64N(100))
		for {
			_, err := etcd.Compact(ctx, revision)
			if err == nil || err == rpctypes.ErrCompacted {
				break
			}
			time.Sleep(time.Second)
		}
	}
}

// readStale lets each endpoint answer from its own state, and records that as a linearizable read.
func (run *testRun) readStale() {
	ids := run.clients.IdentityProvider()
	history := model.NewAppendableHistory(ids)
	var members []*clientv3.Client
	for turn := range run.endpoints {
		members = append(members, run.connect(turn))
	}

	for turn := 0; run.pause(100 * time.Millisecond); turn++ {
		ctx, cancel := context.WithTimeout(context.Background(), traffic.RequestTimeout)
		began := time.Since(run.clients.BaseTime())
		answer, err := members[turn%len(members)].Get(ctx, "/", clientv3.WithRange("z"), clientv3.WithSerializable())
		cancel()
		if err == nil {
			history.AppendRange("/", "z", 0, 0, false, began, time.Since(run.clients.BaseTime()), answer, nil)
		}
	}
	run.planted = report.ClientReport{ClientID: ids.NewClientID(), KeyValue: history.Operations()}
}

func (run *testRun) connect(turn int) *clientv3.Client {
	endpoint := run.endpoints[turn%len(run.endpoints)]
	return must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()}))
}

// pause returns false once the run is to finish.
func (run *testRun) pause(duration time.Duration) bool {
	select {
	case <-run.finish:
		return false
	case <-time.After(duration):
		return true
	}
}

// toRequests returns requests that give these events. The deletions of a revoked lease must not
// pass for those of a client, or the validation would attribute them to an unanswered request.
func toRequests(events []*clientv3.Event, reports []report.ClientReport) (requests []model.EtcdRequest) {
	leaseOfKey, isGranted := map[string]int64{}, map[int64]bool{0: true}
	for len(events) > 0 {
		revision, count := events[0].Kv.ModRevision, 1
		for count < len(events) && events[count].Kv.ModRevision == revision {
			count++
		}
		changes := events[:count]
		events = events[count:]

		lease := leaseOfKey[string(changes[0].Kv.Key)]
		isRevocation := lease != 0 && deletesAllOf(lease, changes, leaseOfKey) && mayRevoke(reports, lease, revision)

		var operations []model.EtcdOperation
		for _, change := range changes {
			key, lease := string(change.Kv.Key), change.Kv.Lease
			leaseOfKey[key] = lease
			if !isGranted[lease] {
				isGranted[lease] = true
				requests = append(requests, model.EtcdRequest{Type: model.LeaseGrant, LeaseGrant: &model.LeaseGrantRequest{LeaseID: lease}})
			}

			put := model.PutOptions{Key: key, Value: model.ToValueOrHash(string(change.Kv.Value)), LeaseID: lease}
			operation := model.EtcdOperation{Type: model.PutOperation, Put: put}
			if change.Type == clientv3.EventTypeDelete {
				operation = model.EtcdOperation{Type: model.DeleteOperation, Delete: model.DeleteOptions{Key: key}}
			}
			operations = append(operations, operation)
		}

		request := model.EtcdRequest{Type: model.Txn, Txn: &model.TxnRequest{OperationsOnSuccess: operations}}
		if isRevocation {
			isGranted[lease] = false
			request = model.EtcdRequest{Type: model.LeaseRevoke, LeaseRevoke: &model.LeaseRevokeRequest{LeaseID: lease}}
		}
		requests = append(requests, request)
	}
	return requests
}

// deletesAllOf is true if the changes delete all keys of the lease, and do nothing else.
func deletesAllOf(lease int64, changes []*clientv3.Event, leaseOfKey map[string]int64) bool {
	keys := 0
	for _, own := range leaseOfKey {
		if own == lease {
			keys++
		}
	}
	return keys == len(changes) && !slices.ContainsFunc(changes, func(change *clientv3.Event) bool {
		return change.Type != clientv3.EventTypeDelete || leaseOfKey[string(change.Kv.Key)] != lease
	})
}

// mayRevoke is true if a revocation of the lease was answered with this revision, or not at all.
func mayRevoke(reports []report.ClientReport, lease, revision int64) bool {
	for _, one := range reports {
		for _, operation := range one.KeyValue {
			request, answer := operation.Input.(model.EtcdRequest), operation.Output.(model.MaybeEtcdResponse)
			if request.Type == model.LeaseRevoke && request.LeaseRevoke.LeaseID == lease && (answer.Error != "" || answer.Revision == revision) {
				return true
			}
		}
	}
	return false
}

func countOperations(reports []report.ClientReport) map[string]any {
	var answered, failed, events int
	for _, one := range reports {
		events += one.WatchEventCount()
		for _, operation := range one.KeyValue {
			if operation.Output.(model.MaybeEtcdResponse).Error == "" {
				answered++
			} else {
				failed++
			}
		}
	}
	return map[string]any{"answered": answered, "failed": failed, "events": events}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
