# UNTESTED: this file has been validated, but never run. See "Try replicated ClickHouse" in docs/install.md.
#
# Two nodes and an agent, two ClickHouse replicas and three Keepers, on one machine. Traffic between the
# containers is not encrypted, and every local user has full access to http://127.0.0.1:20416/.
name: metaflow

x-keeper: &keeper
  image: clickhouse/clickhouse-keeper:${CLICKHOUSE_VERSION:-26.7}
  restart: unless-stopped
  configs:
    - {source: keeper, target: /etc/clickhouse-keeper/keeper_config.xml}

x-clickhouse: &clickhouse
  image: clickhouse/clickhouse-server:${CLICKHOUSE_VERSION:-26.7}
  restart: unless-stopped
  depends_on: [keeper1, keeper2, keeper3]
  ulimits: {nofile: 262144}
  configs:
    - {source: clickhouse, target: /etc/clickhouse-server/config.d/metaflow.xml}
    - {source: users, target: /etc/clickhouse-server/users.d/metaflow.xml}
  healthcheck:
    test: [CMD, clickhouse-client, --query, "SELECT count() FROM system.zookeeper WHERE path = '/'"]
    interval: 5s
    retries: 30

x-node: &node
  image: metaflow-node:${METAFLOW_VERSION:-0.1.0}
  restart: unless-stopped
  stop_grace_period: 2m
  depends_on:
    clickhouse1: {condition: service_healthy}
    clickhouse2: {condition: service_healthy}
  configs:
    - {source: node, target: /etc/metaflow/node.toml}
    - {source: secret, target: /etc/metaflow/cluster-secret}
  entrypoint:
    - sh
    - -ec
    - |
      sed "s/@ID@/$$NODE_ID/" /etc/metaflow/node.toml >/tmp/node.toml
      exec metaflow node --config /tmp/node.toml
  cap_drop: [ALL]

services:
  keeper1: {<<: *keeper, environment: {KEEPER_ID: 1}, volumes: ["keeper1:/var/lib/clickhouse"]}
  keeper2: {<<: *keeper, environment: {KEEPER_ID: 2}, volumes: ["keeper2:/var/lib/clickhouse"]}
  keeper3: {<<: *keeper, environment: {KEEPER_ID: 3}, volumes: ["keeper3:/var/lib/clickhouse"]}
  clickhouse1:
    <<: *clickhouse
    hostname: clickhouse1
    environment: {REPLICA: clickhouse1}
    volumes: ["clickhouse1:/var/lib/clickhouse"]
  clickhouse2:
    <<: *clickhouse
    hostname: clickhouse2
    environment: {REPLICA: clickhouse2}
    volumes: ["clickhouse2:/var/lib/clickhouse"]
  node1:
    <<: *node
    environment: {NODE_ID: 1}
    networks: {default: {ipv4_address: 172.28.35.11}}
    ports: ["127.0.0.1:20416:20416"]
    volumes: ["node1:/var/lib/metaflow"]
  node2:
    <<: *node
    environment: {NODE_ID: 2}
    networks: {default: {ipv4_address: 172.28.35.12}}
    volumes: ["node2:/var/lib/metaflow"]
  agent:
    image: metaflow-agent:${METAFLOW_VERSION:-0.1.0}
    restart: unless-stopped
    command: [--config, /etc/metaflow/agent.toml]
    configs:
      - {source: agent, target: /etc/metaflow/agent.toml}
    network_mode: host
    pid: host
    cap_drop: [ALL]
    cap_add:
      [NET_RAW, NET_ADMIN, SYS_PTRACE, DAC_READ_SEARCH, BPF, PERFMON, LEASE, CHECKPOINT_RESTORE, SYS_ADMIN]
    ulimits: {memlock: -1}
    security_opt: ["apparmor=unconfined"]
    volumes: ["agent:/var/lib/metaflow-agent", "/etc/machine-id:/etc/machine-id:ro"]

networks:
  default:
    ipam:
      config: [{subnet: 172.28.35.0/24, ip_range: 172.28.35.128/25}]

volumes:
  {keeper1: {}, keeper2: {}, keeper3: {}, clickhouse1: {}, clickhouse2: {}, node1: {}, node2: {}, agent: {}}

configs:
  secret:
    content: ${CLUSTER_SECRET:?create .env as docs/install.md describes}
  agent:
    content: |
      servers = ["172.28.35.11:20035", "172.28.35.12:20035"]
      insecure = true
  node:
    content: |
      node_id = @ID@
      insecure = true

      [cluster]
      listen = "172.28.35.1@ID@:20037"
      seeds = ["172.28.35.11:20037", "172.28.35.12:20037"]
      secret_file = "/etc/metaflow/cluster-secret"

      [grpc]
      listen = "0.0.0.0:20035"

      [http]
      listen = "0.0.0.0:20416"

      [store]
      mode = "server"
      urls = ["http://clickhouse1:8123", "http://clickhouse2:8123"]
      internal_replication = true
      user = "metaflow"
      password = "${STORE_PASSWORD:?create .env as docs/install.md describes}"
  users:
    content: |
      <clickhouse>
        <users><metaflow>
          <password>${STORE_PASSWORD}</password>
          <networks><ip>172.28.35.0/24</ip><ip>127.0.0.1</ip><ip>::1</ip></networks>
          <profile>default</profile>
        </metaflow></users>
      </clickhouse>
  clickhouse:
    content: |
      <clickhouse>
        <zookeeper>
          <node><host>keeper1</host><port>9181</port></node>
          <node><host>keeper2</host><port>9181</port></node>
          <node><host>keeper3</host><port>9181</port></node>
        </zookeeper>
        <macros><replica from_env="REPLICA"/></macros>
      </clickhouse>
  keeper:
    content: |
      <clickhouse>
        <logger><console>true</console><level>warning</level></logger>
        <listen_host>0.0.0.0</listen_host>
        <keeper_server>
          <tcp_port>9181</tcp_port>
          <server_id from_env="KEEPER_ID"/>
          <log_storage_path>/var/lib/clickhouse/coordination/log</log_storage_path>
          <snapshot_storage_path>/var/lib/clickhouse/coordination/snapshots</snapshot_storage_path>
          <raft_configuration>
            <server><id>1</id><hostname>keeper1</hostname><port>9234</port></server>
            <server><id>2</id><hostname>keeper2</hostname><port>9234</port></server>
            <server><id>3</id><hostname>keeper3</hostname><port>9234</port></server>
          </raft_configuration>
        </keeper_server>
      </clickhouse>
