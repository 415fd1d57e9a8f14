module storage

go 1.27.0

require (
	go.etcd.io/etcd/client/v3 v3.7.5
	k8s.io/apiserver v0.38.0
)

replace go.etcd.io/etcd/server/v3 => ./server
