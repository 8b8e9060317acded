# Three etcd members and three database nodes on this machine, for trying out. The services agent-1 to agent-3 each run
# a reference node with its agent. The data is kept in volumes. Use three machines and TLS in production: these nodes
# run with --insecure, and `health` warns of it. Nothing is encrypted, and whoever reaches the port of etcd, an agent or
# a node can bypass every login. The ports are published only on loopback. `etcdmeta help access` has the rules.
#
#   docker compose up -d            (Compose v1: docker-compose up -d; etcd alone: … up -d etcd-1 etcd-2 etcd-3)
#   etcdmeta --endpoints localhost:2379,localhost:22379,localhost:32379 health
#   etcdmeta agent status localhost:8188 localhost:28188 localhost:38188
#
# When `docker compose ps` shows the nodes as healthy, create a database, write to one node and read from another:
#
#   docker compose exec agent-1 etcdmeta db create weather
#   curl -i 'http://localhost:18088/write?db=weather' --data-binary 'air,city=Oslo temperature=3.5'
#   curl 'http://localhost:28088/read?db=weather'
#
# The status page is at http://localhost:9188/ and asks for an admin's password. Create the admin:
#
#   docker compose exec agent-1 etcdmeta user create admin --admin
#
# From then on, /write and /read need a login, too. curl asks for the password:
#
#   curl --user admin 'http://localhost:28088/read?db=weather'
#
# ETCDMETA_ETCD_IMAGE       another etcd image; scripts/etcd-image builds one without access to a registry
# ETCDMETA_AGENT_IMAGE      name of the nodes' image; if it does not exist, it is built from this checkout.
#                           `docker compose build` renews it.
#                           scripts/agent-image builds one without access to a registry
# ETCDMETA_BASE_IMAGE       base of the nodes' image, see scripts/Dockerfile
# ETCDMETA_ETCD_PORT_1…3    the members' client ports on loopback
# ETCDMETA_NODE_PORT_1…3    the nodes' ports on loopback: /write and /read. The first is 18088: InfluxDB uses 8088
# ETCDMETA_AGENT_PORT_1…3   the agents' ports on loopback
# ETCDMETA_HTTP_PORT_1…3    the agents' HTTP ports on loopback: status page, metrics, InfluxQL, /write with a password

x-etcd: &etcd
  image: ${ETCDMETA_ETCD_IMAGE:-gcr.io/etcd-development/etcd:v3.6.18}
  restart: unless-stopped
  stop_grace_period: 15s
  networks: [etcd]
  healthcheck:
    # A member is healthy if it answers a linearizable read. The check uses no shell, because the image may contain only
    # etcd's own programs. On a busy machine, starting etcdctl can take far longer than the member's answer, and
    # `docker compose up` gives up on an unhealthy member. So only --command-timeout is short.
    test: [CMD, /usr/local/bin/etcdctl, "--endpoints=http://127.0.0.1:2379", "--command-timeout=3s", endpoint, health]
    interval: 2s
    timeout: 30s
    retries: 5
    start_period: 2m

x-etcd-environment: &etcd-environment
  ETCD_DATA_DIR: /etcd-data
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  # etcd's HTTP gateway would give all keys, with the hashes of the passwords, to any web page that you visit.
  ETCD_ENABLE_GRPC_GATEWAY: "false"
  ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
  ETCD_INITIAL_CLUSTER_TOKEN: etcdmeta
  ETCD_INITIAL_CLUSTER_STATE: new
  ETCD_AUTO_COMPACTION_MODE: periodic
  ETCD_AUTO_COMPACTION_RETENTION: 1h

x-agent: &agent
  # Compose builds an image only if it is missing. The version in its name keeps one of an earlier release from running.
  image: ${ETCDMETA_AGENT_IMAGE:-etcdmeta-agent:0.8.0}
  build:
    context: .
    dockerfile: scripts/Dockerfile
    args:
      BASE_IMAGE: ${ETCDMETA_BASE_IMAGE:-python:3.11-slim}
  # The node takes the options of `etcdmeta agent run`, the image's own entry point. It keeps the identity that a bare
  # agent has left in its volume.
  entrypoint: [python, -m, etcdmeta.reference]
  init: true
  restart: unless-stopped
  stop_grace_period: 15s
  environment:
    ETCDMETA_ENDPOINTS: etcd-1:2379,etcd-2:2379,etcd-3:2379
    ETCDMETA_CLUSTER: ${ETCDMETA_CLUSTER:-default}
    # All nodes share this machine's disk. If that were nearly full, no plan would find a target.
    ETCDMETA_DISK_REPORT: "off"
  depends_on: &after-etcd
    etcd-1: {condition: service_healthy}
    etcd-2: {condition: service_healthy}
    etcd-3: {condition: service_healthy}

services:
  etcd-1:
    <<: *etcd
    command: [/usr/local/bin/etcd, --name=etcd-1, "--initial-advertise-peer-urls=http://etcd-1:2380",
              "--advertise-client-urls=http://etcd-1:2379"]
    environment: *etcd-environment
    ports: ["127.0.0.1:${ETCDMETA_ETCD_PORT_1:-2379}:2379"]
    volumes: ["etcd-1:/etcd-data"]

  etcd-2:
    <<: *etcd
    command: [/usr/local/bin/etcd, --name=etcd-2, "--initial-advertise-peer-urls=http://etcd-2:2380",
              "--advertise-client-urls=http://etcd-2:2379"]
    environment: *etcd-environment
    ports: ["127.0.0.1:${ETCDMETA_ETCD_PORT_2:-22379}:2379"]
    volumes: ["etcd-2:/etcd-data"]

  etcd-3:
    <<: *etcd
    command: [/usr/local/bin/etcd, --name=etcd-3, "--initial-advertise-peer-urls=http://etcd-3:2380",
              "--advertise-client-urls=http://etcd-3:2379"]
    environment: *etcd-environment
    ports: ["127.0.0.1:${ETCDMETA_ETCD_PORT_3:-32379}:2379"]
    volumes: ["etcd-3:/etcd-data"]

  # Beyond loopback, the ports need TLS. --insecure waives that, but no login. Never use it on a shared network.
  # Like its agent, the node then listens on all addresses, so the others reach it over each network that they share.
  agent-1:
    <<: *agent
    command: [--data-dir=/var/lib/etcdmeta, "--host=agent-1:8088", "--listen=0.0.0.0:8188", "--advertise=agent-1:8188",
              "--metrics=0.0.0.0:9188", --insecure]
    networks: [access-1, agents, etcd]
    ports: ["127.0.0.1:${ETCDMETA_AGENT_PORT_1:-8188}:8188", "127.0.0.1:${ETCDMETA_HTTP_PORT_1:-9188}:9188",
            "127.0.0.1:${ETCDMETA_NODE_PORT_1:-18088}:8088"]
    volumes: ["agent-1:/var/lib/etcdmeta"]

  # Nodes are numbered in the order in which they join. Each waits for the one before it, so that agent-2 becomes n2.
  # To start one without those before it, add --no-deps.
  agent-2:
    <<: *agent
    depends_on:
      <<: *after-etcd
      agent-1: {condition: service_healthy}
    command: [--data-dir=/var/lib/etcdmeta, "--host=agent-2:8088", "--listen=0.0.0.0:8188", "--advertise=agent-2:8188",
              "--metrics=0.0.0.0:9188", --insecure]
    networks: [access-2, agents, etcd]
    ports: ["127.0.0.1:${ETCDMETA_AGENT_PORT_2:-28188}:8188", "127.0.0.1:${ETCDMETA_HTTP_PORT_2:-29188}:9188",
            "127.0.0.1:${ETCDMETA_NODE_PORT_2:-28088}:8088"]
    volumes: ["agent-2:/var/lib/etcdmeta"]

  agent-3:
    <<: *agent
    depends_on:
      <<: *after-etcd
      agent-2: {condition: service_healthy}
    command: [--data-dir=/var/lib/etcdmeta, "--host=agent-3:8088", "--listen=0.0.0.0:8188", "--advertise=agent-3:8188",
              "--metrics=0.0.0.0:9188", --insecure]
    networks: [access-3, agents, etcd]
    ports: ["127.0.0.1:${ETCDMETA_AGENT_PORT_3:-38188}:8188", "127.0.0.1:${ETCDMETA_HTTP_PORT_3:-39188}:9188",
            "127.0.0.1:${ETCDMETA_NODE_PORT_3:-38088}:8088"]
    volumes: ["agent-3:/var/lib/etcdmeta"]

# Disconnecting an agent from `etcd`, `agents` or both simulates a network failure. Its published port still works,
# through the agent's own network `access-N`: Docker publishes ports on the first of a container's networks, ordered by
# name.
networks:
  etcd:
  agents:
  access-1:
  access-2:
  access-3:

volumes:
  etcd-1:
  etcd-2:
  etcd-3:
  agent-1:
  agent-2:
  agent-3:
