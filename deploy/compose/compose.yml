# Three machines that serve etcd and Kafka, for trying Milonga out. Other containers of this project
# connect to node-1:2379 and node-1:9092. This host uses the listeners `host`. The front ends have no
# encryption and no access control, so those are published only on the loopback address.
#
#   ../image/build.sh && ./certs.sh              # the image and the certificates
#   docker compose up -d                         # or: podman-compose up -d
#   etcdctl put colour red
#   kcat -b 127.0.0.1:9092 -L
#   docker compose run --rm cli node list        # podman-compose --profile cli run --rm cli …
#
# The console at http://127.0.0.1:9750/ needs a user: see docs/console.md.
# docs/deployment.md says what was tested.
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
    # All machines get their listeners from this file.
    MILONGA_CHANGE_LISTENERS: "true"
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
      --etcd-listener, "host=0.0.0.0:12379,advertise=127.0.0.1:2379,plaintext",
      --kafka-listener, "host=0.0.0.0:19092,advertise=127.0.0.1:9092,plaintext",
      --console, "0.0.0.0:9750", --console-option, plaintext-passwords]
    ports: ["127.0.0.1:2379:12379", "127.0.0.1:9092:19092", "127.0.0.1:9750:9750"]
    volumes: ["node-1:/data", "./certs/machines:/certs:ro"]
  node-2:
    <<: *machine
    command: [start, --name, node-2, --advertise, node-2,
      --etcd-listener, "host=0.0.0.0:12379,advertise=127.0.0.1:22379,plaintext",
      --kafka-listener, "host=0.0.0.0:19092,advertise=127.0.0.1:9093,plaintext"]
    ports: ["127.0.0.1:22379:12379", "127.0.0.1:9093:19092"]
    volumes: ["node-2:/data", "./certs/machines:/certs:ro"]
  node-3:
    <<: *machine
    command: [start, --name, node-3, --advertise, node-3,
      --etcd-listener, "host=0.0.0.0:12379,advertise=127.0.0.1:32379,plaintext",
      --kafka-listener, "host=0.0.0.0:19092,advertise=127.0.0.1:9094,plaintext"]
    ports: ["127.0.0.1:32379:12379", "127.0.0.1:9094:19092"]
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
