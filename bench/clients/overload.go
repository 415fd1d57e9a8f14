// Puts at a multiple of the rate that a cluster can take.

package main

import (
	"context"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

const (
	overloadDeadline = 2 * time.Second
	// recoveryTime lies between the end of the overload and the measurement of the latency.
	recoveryTime = 5 * time.Second
	keyCount     = 256
	peakTime     = 3 * time.Second
)

// putter puts one value under a few keys, through all endpoints in turn.
type putter struct {
	clients []*etcd.Client
	value   string
}

// overloadPuts measures the peak rate, and then offers LOAD_TIMES as much, whatever the answers are.
func overloadPuts() {
	puts := putter{connect(len(addresses)), string(random(variable("VALUE_BYTES")))}
	for _, kv := range puts.clients {
		must(kv.Put(ctx, "ready", ""))
	}
	begin()

	before, peak := puts.medianLatencyMs(), puts.peakRate()
	offered, inTime := puts.offer(peak * float64(variable("TIMES")))
	time.Sleep(recoveryTime - overloadDeadline)
	printResult(map[string]float64{
		"peak": peak, "offered": offered, "in_time": inTime, "p50_before": before, "p50_after": puts.medianLatencyMs(),
	})
}

// put returns true if put number `n` is acknowledged within its deadline.
func (puts putter) put(n int) bool {
	limited, cancel := context.WithTimeout(ctx, overloadDeadline)
	defer cancel()
	_, err := puts.clients[n%len(puts.clients)].Put(limited, "key-"+strconv.Itoa(n%keyCount), puts.value)
	return err == nil
}

// medianLatencyMs takes two seconds of single puts. One that fails counts as a whole deadline.
func (puts putter) medianLatencyMs() float64 {
	var times []time.Duration
	for start := time.Now(); time.Since(start) < 2*time.Second; time.Sleep(steadyPause) {
		before, took := time.Now(), overloadDeadline
		if puts.put(len(times)) {
			took = time.Since(before)
		}
		times = append(times, took)
	}
	median, _ := percentiles(times)
	return median
}

// peakRate is the best rate with several numbers of workers. The first round also warms the servers up.
func (puts putter) peakRate() (peak float64) {
	for _, workers := range []int{2048, 1024, 512, 256} {
		peak = max(peak, puts.rateOf(workers))
	}
	return peak
}

func (puts putter) rateOf(workers int) float64 {
	var group sync.WaitGroup
	var done atomic.Int64
	start := time.Now()
	for worker := range workers {
		group.Go(func() {
			for time.Since(start) < peakTime {
				if puts.put(worker) {
					done.Add(1)
				}
			}
		})
	}
	group.Wait()
	return float64(done.Load()) / time.Since(start).Seconds()
}

// offer returns the rates of the puts that were begun, and of those that were acknowledged in time. It counts
// from the end of the first deadline: until then, an empty queue flatters any server.
func (puts putter) offer(rate float64) (offered, inTime float64) {
	var group sync.WaitGroup
	var done atomic.Int64
	begun, start := 0, time.Now()
	for ; time.Since(start) < duration; time.Sleep(time.Millisecond) {
		for due := int(time.Since(start).Seconds() * rate); begun < due && time.Since(start) < duration; begun++ {
			n := begun
			group.Go(func() {
				isAcknowledged := puts.put(n)
				if at := time.Since(start); isAcknowledged && at >= overloadDeadline && at < duration {
					done.Add(1)
				}
			})
		}
	}
	rest := time.After(overloadDeadline)
	group.Wait()
	<-rest
	return float64(begun) / duration.Seconds(), float64(done.Load()) / (duration - overloadDeadline).Seconds()
}
