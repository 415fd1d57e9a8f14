// Wrong passwords for many names, from a fixed number of clients.

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const floodClients, floodNames = 64, 200

// flood prints "go" after the first refusal. At the end of its input it prints the refusals per second.
// Each client tries again as soon as it is refused, for the duration at most.
func flood(guess func(worker int, name string)) {
	var tried, refused atomic.Int64
	start := time.Now()
	for worker := range floodClients {
		go func() {
			for time.Since(start) < duration {
				guess(worker, fmt.Sprint("user-", tried.Add(1)%floodNames))
				if refused.Add(1) == 1 {
					fmt.Println("go")
				}
			}
		}()
	}
	must(io.ReadAll(os.Stdin))
	fmt.Printf("{\"rate\": %f}\n", float64(refused.Load())/time.Since(start).Seconds())
}

// dialer gives each client a loopback address of its own, so a limit by address does not hold them up.
func dialer(worker int) *net.Dialer {
	return &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 1, byte(1+worker))}}
}

func expectRefusal(err, refusal error) {
	if !errors.Is(err, refusal) {
		log.Fatal("a wrong password got: ", err)
	}
}

// guessAtKafka uses PLAIN, for which the server computes the hash.
func guessAtKafka(worker int, name string) {
	stranger := client(kgo.Dialer(dialer(worker).DialContext), kgo.SASL(plain.Auth{User: name, Pass: "wrong"}.AsMechanism()))
	defer stranger.Close()
	expectRefusal(stranger.Ping(ctx), kerr.SaslAuthenticationFailed)
}

func guessAtEtcd() func(int, string) {
	var strangers []etcdserverpb.AuthClient
	for worker := range floodClients {
		dial := func(ctx context.Context, address string) (net.Conn, error) {
			return dialer(worker).DialContext(ctx, "tcp", address)
		}
		connection := must(grpc.NewClient(addresses[worker%len(addresses)], grpc.WithContextDialer(dial),
			grpc.WithTransportCredentials(insecure.NewCredentials())))
		strangers = append(strangers, etcdserverpb.NewAuthClient(connection))
	}
	return func(worker int, name string) {
		_, err := strangers[worker].Authenticate(ctx, &etcdserverpb.AuthenticateRequest{Name: name, Password: "wrong"})
		expectRefusal(rpctypes.Error(err), rpctypes.ErrAuthFailed)
	}
}
