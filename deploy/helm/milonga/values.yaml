# No image is published. Build one with deploy/image/build.sh, and push it to your registry.
image:
  repository: milonga
  tag: latest
  pullPolicy: IfNotPresent
  pullSecrets: []

# Machines. Each needs a certificate in the Secret. Run `milonga node remove` before you lower this.
replicas: 3

# No two machines run where this label of the nodes has the same value. With
# topology.kubernetes.io/zone each machine needs a zone of its own.
topologyKey: kubernetes.io/hostname

# The volume of each machine. Kubernetes refuses to change these values in an upgrade.
storage:
  size: 20Gi
  # Empty for the default class.
  className: ""

# Serves etcd and Kafka without encryption or access control, to all that can reach the pods.
plaintext: false

# Serves clients outside of Kubernetes, too, at the ports 12379 (etcd) and 19092 (Kafka). Each pod gets a
# Service of its own, since Kafka's clients must reach a particular one.
outside:
  # Clients reach the pod RELEASE-N as RELEASE-N.DOMAIN; point these names at the Services. Give secret.sh
  # the same domain, in OUTSIDE_DOMAIN. Empty for no such listeners.
  domain: ""
  # Options of the listeners. They use TLS, whatever `plaintext` says, unless they have "plaintext".
  # "require-login" holds for all ports of the cluster.
  options: [require-login]
  serviceType: LoadBalancer
  # Each Service also has the annotation by which ExternalDNS publishes its name.
  annotations: {}

# Further flags of `milonga start`, such as ["--etcd-option=quota=8GiB", "--kafka-option=partitions=8"].
# "--console=0.0.0.0:9750" adds the console, which `kubectl port-forward` reaches.
flags: []

# For `milonga archive enable s3://BUCKET/PREFIX`: see docs/archive.md.
archive:
  # A Secret whose entries become variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and so on.
  secretName: ""
  # A Secret whose entry `key` has the key for `--encrypt`.
  keySecretName: ""

# Begins the cluster with a backup or an archive, which is read with the Secrets above: see docs/backups.md.
restore:
  # s3://BUCKET/PREFIX. Empty for a cluster without records.
  url: ""
  # Further flags of `milonga node init`, such as ["--to=2026-11-23T12:00:00", "--keep-all"].
  flags: []

# The Secret from deploy/helm/secret.sh. Empty for RELEASE-certs.
secretName: ""

# Runs the Job that begins the cluster: true, false, or null for `helm install` only. Where the chart
# is rendered with `helm template`, set it to false once the cluster exists.
init: null

clusterDomain: cluster.local

# Listens at the pods' addresses of IPv6, too. A cluster without IPv4 needs this.
ipv6: false

# An existing ServiceAccount for the machines and the Job, such as one with a cloud's role for the
# archive's bucket. Empty for the default one.
serviceAccountName: ""

resources:
  requests: {cpu: "1", memory: 1Gi}
podAnnotations: {}
# For the machines and the Job.
podLabels: {}
nodeSelector: {}
tolerations: []
