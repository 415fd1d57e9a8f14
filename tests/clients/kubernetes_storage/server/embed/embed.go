// Package embed takes the place of etcd's embedded server, with as much of its interface as
// Kubernetes' storage tests use. A server is two front ends of a new keyspace, and clients
// alternate between them.
//
// MILONGA names the program, and MILONGA_CLUSTER the cluster file.
package embed

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Config has the fields that the tests set. None of them applies to a front end.
type Config struct {
	Name, Dir, InitialCluster             string
	ListenPeerUrls, AdvertisePeerUrls     []url.URL
	ListenClientUrls, AdvertiseClientUrls []url.URL
	UnsafeNoFsync                         bool
	QuotaBackendBytes                     int64
	WatchProgressNotifyInterval           time.Duration
	ClientTLSInfo                         transport.TLSInfo
	ZapLoggerBuilder                      any
}

func NewConfig() *Config                             { return &Config{} }
func NewZapLoggerBuilder(any) any                    { return nil }
func (*Config) InitialClusterFromName(string) string { return "" }

type Etcd struct{ Server *FrontEnds }

func (e *Etcd) Close()          { e.Server.Stop() }
func (*Etcd) Err() <-chan error { return closed[error]() }

// StartEtcd returns once both front ends serve.
func StartEtcd(*Config) (*Etcd, error) {
	frontEnds, keyspace := &FrontEnds{}, rand.Text()
	for range 2 {
		if err := frontEnds.add(keyspace); err != nil {
			frontEnds.Stop()
			return nil, err
		}
	}
	return &Etcd{frontEnds}, nil
}

type FrontEnds struct {
	processes []*exec.Cmd
	urls      []string
}

func (f *FrontEnds) Cluster() *FrontEnds        { return f }
func (f *FrontEnds) ClientURLs() []string       { return f.urls }
func (*FrontEnds) ReadyNotify() <-chan struct{} { return closed[struct{}]() }

func (f *FrontEnds) Stop() {
	for _, child := range f.processes {
		child.Process.Kill()
		child.Wait()
		if child.ProcessState.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
			panic(fmt.Sprint("a front end ended by itself: ", child.ProcessState))
		}
	}
}

func (f *FrontEnds) add(keyspace string) error {
	child := exec.Command(os.Getenv("MILONGA"), "etcd", "--keyspace", keyspace, "--listen", "127.0.0.1:0", "-o", "json")
	child.Stderr = os.Stderr
	child.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	output, err := child.StdoutPipe()
	if err != nil {
		return err
	}
	if err := child.Start(); err != nil {
		return err
	}
	var printed struct{ URL string }
	if err := json.NewDecoder(output).Decode(&printed); err != nil {
		return fmt.Errorf("a front end did not start: %w", err)
	}
	f.processes, f.urls = append(f.processes, child), append(f.urls, printed.URL)
	return checkVersion(printed.URL)
}

func checkVersion(url string) error {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{url}, DialTimeout: time.Minute, RejectOldCluster: true})
	if err == nil {
		client.Close()
	}
	return err
}

func closed[T any]() <-chan T {
	channel := make(chan T)
	close(channel)
	return channel
}
