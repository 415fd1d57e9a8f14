module storage

go 1.27.0

require (
	go.etcd.io/etcd/client/v3 v3.7.4
	k8s.io/apiserver v0.37.2
)

replace go.etcd.io/etcd/server/v3 => ./server
