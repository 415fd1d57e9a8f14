// Logs in with franz-go, writes a record, and prints the outcome: franz ADDRESS MECHANISM USER SECRET TOPIC AUTHORITY
// It uses TLS unless AUTHORITY is empty.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

func main() {
	user, secret := os.Args[3], os.Args[4]
	mechanisms := map[string]sasl.Mechanism{
		"PLAIN":         plain.Auth{User: user, Pass: secret}.AsMechanism(),
		"SCRAM-SHA-256": scram.Auth{User: user, Pass: secret}.AsSha256Mechanism(),
		"SCRAM-SHA-512": scram.Auth{User: user, Pass: secret}.AsSha512Mechanism(),
		"OAUTHBEARER":   oauth.Auth{Token: secret}.AsMechanism(),
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	options := []kgo.Opt{kgo.SeedBrokers(os.Args[1]), kgo.SASL(mechanisms[os.Args[2]])}
	if authority := os.Args[6]; authority != "" {
		os.Setenv("SSL_CERT_FILE", authority)
		options = append(options, kgo.DialTLS())
	}
	client, err := kgo.NewClient(options...)
	if err == nil {
		err = client.Ping(ctx)
	}
	if err == nil {
		err = client.ProduceSync(ctx, &kgo.Record{Topic: os.Args[5], Value: []byte("franz-go")}).FirstErr()
	}
	if err != nil {
		fmt.Println(err)
	} else {
		fmt.Println("written")
	}
}
