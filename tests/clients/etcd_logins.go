// Logins with etcd's client for Go, at two front ends: etcd_logins ENDPOINT ENDPOINT
//
// etcd_logins.py has enabled authentication, and added the role app, which may use the keys app/*.
package main

import (
	"context"
	"errors"
	"log"
	"os"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func must[T any](value T, err error) T {
	expect(err, nil)
	return value
}

func expect(got, wanted error) {
	if !errors.Is(got, wanted) {
		log.Panicf("expected %v, got %v", wanted, got)
	}
}

func connect(name, password string) (*etcd.Client, error) {
	return etcd.New(etcd.Config{Endpoints: os.Args[1:], Username: name, Password: password, DialTimeout: time.Minute})
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	root := must(connect("root", "of-root"))
	must(root.UserAdd(ctx, "go", "of-go"))
	must(root.UserGrantRole(ctx, "go", "app"))
	_, err := connect("go", "wrong")
	expect(err, rpctypes.ErrAuthFailed)

	// The client sends one token to both front ends in turn.
	client := must(connect("go", "of-go"))
	for range 4 {
		must(client.Put(ctx, "app/go", "1"))
	}
	_, err = client.Get(ctx, "secret")
	expect(err, rpctypes.ErrPermissionDenied)
	session := must(concurrency.NewSession(client))
	expect(concurrency.NewMutex(session, "app/lock").Lock(ctx), nil)
	must(client.KeepAliveOnce(ctx, session.Lease()))
	expect(session.Close(), nil)

	// This ends the token, so the client has to log in again.
	must(root.UserChangePassword(ctx, "go", "of-go"))
	for range 4 {
		must(client.Get(ctx, "app/go"))
	}

	watch := client.Watch(ctx, "app/go", etcd.WithCreatedNotify())
	<-watch
	must(root.Put(ctx, "app/go", "before"))
	if response := <-watch; len(response.Events) != 1 {
		log.Panicf("expected an event, got %v", response)
	}
	must(root.UserRevokeRole(ctx, "go", "app"))
	must(root.Put(ctx, "app/go", "after"))
	response := <-watch
	expect(response.Err(), rpctypes.ErrPermissionDenied)
}
