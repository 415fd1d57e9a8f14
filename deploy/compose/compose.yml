# Three machines that serve etcd and Kafka to this host, for trying Milonga out. The front ends have
# no encryption and no access control, so their ports are published only on the loopback address.
#
#   ../image/build.sh && ./certs.sh              # the image and the certificates
#   docker compose up -d                         # or: podman-compose up -d
#   etcdctl put colour red
#   kcat -b 127.0.0.1:9092 -L
#   docker compose run --rm cli node list        # podman-compose --profile cli run --rm cli …
#
# The console at http://127.0.0.1:9750/ needs a user: see docs/console.md.
# docs/install.md says what was tested.
x-container: &container
  image: ${MILONGA_IMAGE:-milonga:latest}
  read_only: true
  cap_drop: [ALL]
  # Only the user who ran certs.sh can read the keys; this lets the containers read them, too.
  cap_add: [DAC_READ_SEARCH]
  security_opt: ["no-new-privileges:true"]
x-machine: &machine
  <<: *container
  restart: unless-stopped
  # A hand-over takes up to half a minute.
  stop_grace_period: 60s
  environment:
    MILONGA_DIR: /data
    MILONGA_CERTS: /certs
    MILONGA_LISTEN: 0.0.0.0:7000
    MILONGA_PEERS: node-1:7000,node-2:7000,node-3:7000
    MILONGA_ETCD: 0.0.0.0:2379
    MILONGA_KAFKA: 0.0.0.0:9092
    MILONGA_PLAINTEXT: "true"
    MILONGA_ADMIN: "9700"
  healthcheck:
    test: [CMD, /milonga, ready, "9700"]
    interval: 5s
    timeout: 6s
    start_period: 60s
x-command: &command
  <<: *container
  environment:
    MILONGA_CLUSTER: /etc/milonga.toml
  volumes: ["./certs/machines:/certs:ro", "./milonga.toml:/etc/milonga.toml:ro"]

services:
  node-1:
    <<: *machine
    command: [start, --name, node-1, --advertise, node-1,
      --etcd-option, "advertise=http://127.0.0.1:2379", --kafka-option, "advertise=127.0.0.1:9092",
      --console, "0.0.0.0:9750", --console-option, plaintext-passwords]
    ports: ["127.0.0.1:2379:2379", "127.0.0.1:9092:9092", "127.0.0.1:9750:9750"]
    volumes: ["node-1:/data", "./certs/machines:/certs:ro"]
  node-2:
    <<: *machine
    command: [start, --name, node-2, --advertise, node-2,
      --etcd-option, "advertise=http://127.0.0.1:22379", --kafka-option, "advertise=127.0.0.1:9093"]
    ports: ["127.0.0.1:22379:2379", "127.0.0.1:9093:9092"]
    volumes: ["node-2:/data", "./certs/machines:/certs:ro"]
  node-3:
    <<: *machine
    command: [start, --name, node-3, --advertise, node-3,
      --etcd-option, "advertise=http://127.0.0.1:32379", --kafka-option, "advertise=127.0.0.1:9094"]
    ports: ["127.0.0.1:32379:2379", "127.0.0.1:9094:9092"]
    volumes: ["node-3:/data", "./certs/machines:/certs:ro"]
  # Begins the cluster once all machines answer. Changes nothing on later starts.
  init:
    <<: *command
    restart: on-failure
    command: [node, init, --deadline, 60s]
  cli:
    <<: *command
    profiles: [cli]
    command: [node, list]

volumes:
  node-1:
  node-2:
  node-3:
