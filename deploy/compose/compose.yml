# A cluster of three layout servers, two sequencers and two chains of three, each server in its own
# container.
#
#   deploy/image/build.sh                        # the image, without a registry
#   deploy/compose/certs.sh                      # certificates
#   podman-compose up -d   or   docker compose up -d
#   docker compose run --rm cli log append hello       (podman-compose --profile cli run --rm cli …)
#
# Tested with podman-compose 1.6 and podman 4.3: appends continue after a sequencer and a log unit
# are killed. One machine is for trying it out; in production, give each server its own machine and
# disk.
x-server: &server
  image: ${MILONGA_IMAGE:-milonga:latest}
  restart: unless-stopped
  stop_grace_period: 20s
  read_only: true
  cap_drop: [ALL]
  # Only the user who ran certs.sh can read the keys; this lets the servers read them, too.
  cap_add: [DAC_READ_SEARCH]
  security_opt: ["no-new-privileges:true"]
x-health: &health
  interval: 5s
  timeout: 6s
  start_period: 30s

services:
  layout-1:
    <<: *server
    command: [layout, --name, layout-1, --listen, "0.0.0.0:7001", --admin, "0.0.0.0:9701", --certs, /certs, --layout, "layout-1:7001,layout-2:7001,layout-3:7001", --dir, /data, --caretaker-cert, /certs/caretaker.pem, --caretaker-key, /certs/caretaker.key]
    volumes: ["layout-1:/data", "./certs:/certs:ro"]
    healthcheck: {<<: *health, test: [CMD, /milonga, ready, "9701"]}
  layout-2:
    <<: *server
    command: [layout, --name, layout-2, --listen, "0.0.0.0:7001", --admin, "0.0.0.0:9701", --certs, /certs, --layout, "layout-1:7001,layout-2:7001,layout-3:7001", --dir, /data, --caretaker-cert, /certs/caretaker.pem, --caretaker-key, /certs/caretaker.key]
    volumes: ["layout-2:/data", "./certs:/certs:ro"]
    healthcheck: {<<: *health, test: [CMD, /milonga, ready, "9701"]}
  layout-3:
    <<: *server
    command: [layout, --name, layout-3, --listen, "0.0.0.0:7001", --admin, "0.0.0.0:9701", --certs, /certs, --layout, "layout-1:7001,layout-2:7001,layout-3:7001", --dir, /data, --caretaker-cert, /certs/caretaker.pem, --caretaker-key, /certs/caretaker.key]
    volumes: ["layout-3:/data", "./certs:/certs:ro"]
    healthcheck: {<<: *health, test: [CMD, /milonga, ready, "9701"]}
  sequencer-1:
    <<: *server
    command: [sequencer, --name, sequencer-1, --listen, "0.0.0.0:7011", --admin, "0.0.0.0:9711", --certs, /certs, --layout, "layout-1:7001,layout-2:7001,layout-3:7001"]
    volumes: ["./certs:/certs:ro"]
    healthcheck: {<<: *health, test: [CMD, /milonga, ready, "9711"]}
  sequencer-2:
    <<: *server
    command: [sequencer, --name, sequencer-2, --listen, "0.0.0.0:7011", --admin, "0.0.0.0:9711", --certs, /certs, --layout, "layout-1:7001,layout-2:7001,layout-3:7001"]
    volumes: ["./certs:/certs:ro"]
    healthcheck: {<<: *health, test: [CMD, /milonga, ready, "9711"]}
  unit-1:
    <<: *server
    command: [logunit, --name, unit-1, --listen, "0.0.0.0:7021", --admin, "0.0.0.0:9721", --certs, /certs, --layout, "layout-1:7001,layout-2:7001,layout-3:7001", --dir, /data]
    volumes: ["unit-1:/data", "./certs:/certs:ro"]
    healthcheck: {<<: *health, test: [CMD, /milonga, ready, "9721"]}
  unit-2:
    <<: *server
    command: [logunit, --name, unit-2, --listen, "0.0.0.0:7021", --admin, "0.0.0.0:9721", --certs, /certs, --layout, "layout-1:7001,layout-2:7001,layout-3:7001", --dir, /data]
    volumes: ["unit-2:/data", "./certs:/certs:ro"]
    healthcheck: {<<: *health, test: [CMD, /milonga, ready, "9721"]}
  unit-3:
    <<: *server
    command: [logunit, --name, unit-3, --listen, "0.0.0.0:7021", --admin, "0.0.0.0:9721", --certs, /certs, --layout, "layout-1:7001,layout-2:7001,layout-3:7001", --dir, /data]
    volumes: ["unit-3:/data", "./certs:/certs:ro"]
    healthcheck: {<<: *health, test: [CMD, /milonga, ready, "9721"]}
  unit-4:
    <<: *server
    command: [logunit, --name, unit-4, --listen, "0.0.0.0:7021", --admin, "0.0.0.0:9721", --certs, /certs, --layout, "layout-1:7001,layout-2:7001,layout-3:7001", --dir, /data]
    volumes: ["unit-4:/data", "./certs:/certs:ro"]
    healthcheck: {<<: *health, test: [CMD, /milonga, ready, "9721"]}
  unit-5:
    <<: *server
    command: [logunit, --name, unit-5, --listen, "0.0.0.0:7021", --admin, "0.0.0.0:9721", --certs, /certs, --layout, "layout-1:7001,layout-2:7001,layout-3:7001", --dir, /data]
    volumes: ["unit-5:/data", "./certs:/certs:ro"]
    healthcheck: {<<: *health, test: [CMD, /milonga, ready, "9721"]}
  unit-6:
    <<: *server
    command: [logunit, --name, unit-6, --listen, "0.0.0.0:7021", --admin, "0.0.0.0:9721", --certs, /certs, --layout, "layout-1:7001,layout-2:7001,layout-3:7001", --dir, /data]
    volumes: ["unit-6:/data", "./certs:/certs:ro"]
    healthcheck: {<<: *health, test: [CMD, /milonga, ready, "9721"]}
  # Creates the first layout once all servers answer. Changes nothing on later starts.
  init:
    <<: *server
    restart: on-failure
    command: [--cluster, /etc/milonga.toml, --deadline, 60s, cluster, init, --wait, --layout, "layout-1:7001,layout-2:7001,layout-3:7001",
      --sequencer, "sequencer-1:7011", --standby, "sequencer-2:7011", --chain, "unit-1:7021,unit-2:7021,unit-3:7021",
      --chain, "unit-4:7021,unit-5:7021,unit-6:7021"]
    volumes: ["./certs:/certs:ro", "./milonga.toml:/etc/milonga.toml:ro"]
  dashboard:
    <<: *server
    command: [--cluster, /etc/milonga.toml, dashboard, --listen, "0.0.0.0:9750"]
    volumes: ["./certs:/certs:ro", "./milonga.toml:/etc/milonga.toml:ro"]
    ports: ["127.0.0.1:9750:9750"]
  # For commands: docker compose run --rm cli cluster status
  cli:
    <<: *server
    restart: "no"
    profiles: [cli]
    entrypoint: [/milonga, --cluster, /etc/milonga.toml]
    command: [cluster, status]
    volumes: ["./certs:/certs:ro", "./milonga.toml:/etc/milonga.toml:ro"]

volumes:
  layout-1:
  layout-2:
  layout-3:
  unit-1:
  unit-2:
  unit-3:
  unit-4:
  unit-5:
  unit-6:
