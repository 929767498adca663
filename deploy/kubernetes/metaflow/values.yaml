# docs/kubernetes.md explains these values.

image:
  # Required. The images are REGISTRY/metaflow-node and REGISTRY/metaflow-agent.
  registry: ""
  pullPolicy: IfNotPresent

auth:
  # A Secret with the keys tokens.toml, agent-token and cluster-secret, and for store.replicas also password
  # and query-password. Empty: the chart generates them and an admin-token, and keeps them across upgrades.
  # That does not work with `helm template`. Requires tls.caSecret.
  existingSecret: ""

tls:
  # A Secret with the files of `metaflow ctl cert bootstrap --agents`. Each node pod issues its own
  # certificate; agents do not get ca.key. Empty: the chart generates the Secret RELEASE-ca, and keeps it
  # across upgrades.
  caSecret: ""
  # Turns TLS off. Tokens, keys and rows then cross the network unencrypted.
  insecure: false
  # More names and addresses under which nodes are reached, such as an Ingress host. They are added to
  # http.allowed_hosts and to the certificates.
  hosts: []

store:
  # The number of store servers that the chart runs, each with all rows. With 2, either can be lost. Before
  # you lower it, remove the last server with `metaflow ctl store drain`. With 0 and no urls, there is one
  # node with embedded ClickHouse.
  replicas: 0
  # Keeps TLS off for these servers only. Those that were installed without it need this, because a server's
  # URL cannot change.
  insecure: false
  # No two of them run where this label of the Kubernetes nodes is equal. Empty: they may.
  topologyKey: kubernetes.io/hostname
  # The image's tag. Default: the chart's version.
  tag: ""
  # These three are as for nodes. ClickHouse uses 80% of the memory limit.
  persistence: {size: 200Gi, storageClass: "", hostPath: ""}
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 8Gi}
  podSpec: {}
  # Instead of replicas: your own servers, such as ["https://clickhouse:8443"].
  urls: []
  # A Secret with the key password, plus query-password if queryUser is set, and ca.crt for https urls.
  # Required with urls. Otherwise, the default is the Secret of auth.
  secret: ""
  user: metaflow
  queryUser: metaflow_query
  # Whether ClickHouse replicates the tables itself. Otherwise, nodes write to every server in urls.
  internalReplication: false

# Where the chart's store servers or embedded ClickHouse write backups. Set one of s3 and claim.
backups:
  # s3://BUCKET/PREFIX
  s3: ""
  # A Secret with the variables AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and AWS_REGION or AWS_ENDPOINT_URL.
  secret: ""
  # A PersistentVolumeClaim, which must be ReadWriteMany for several store servers.
  claim: ""

node:
  # The image's tag. Default: the chart's version.
  tag: ""
  # 0: only agents, which send to agent.servers. More than 1 requires store.replicas or store.urls.
  replicas: 1
  # node_id of the first pod. Node IDs must be unique across all regions.
  firstId: 1
  # Gossip seeds as host:port. Empty: the DNS names of the first three pods.
  seeds: []
  # Settings of node.toml, such as {retention: {requests: 7d}}. They override the chart's.
  config: {}
  service:
    type: ClusterIP
    # A fixed address. Agents then use it instead of the Service's DNS name.
    clusterIP: ""
    annotations: {}
  persistence:
    size: 50Gi
    # Empty: the default storage class.
    storageClass: ""
    # Use this directory of the Kubernetes node instead of a claim. Pin the pods with podSpec.nodeSelector.
    hostPath: ""
  resources:
    requests: {cpu: 500m, memory: 2Gi}
    limits: {memory: 6Gi}
  # More fields of the pod's spec, such as nodeSelector, tolerations, affinity or imagePullSecrets.
  podSpec: {}

agent:
  enabled: true
  # The image's tag. Default: the chart's version.
  tag: ""
  # Nodes as host:port. Empty: this release's Service.
  servers: []
  # Settings of agent.toml, such as {discovery: {cluster_name: production}}. They override the chart's.
  config: {}
  # Holds the agent's key, and thus its ID, and its spool.
  hostPath: /var/lib/metaflow-agent
  # deploy/systemd/metaflow-agent.service explains what each one is for. Remove SYS_ADMIN if all hosts have
  # Linux 6.6 or later and a kernel.perf_event_paranoid of at most 2. Add SYS_RESOURCE for Linux 5.10, where
  # the agent must raise its limit of locked memory.
  capabilities:
    [NET_RAW, NET_ADMIN, SYS_PTRACE, DAC_READ_SEARCH, BPF, PERFMON, LEASE, CHECKPOINT_RESTORE, SYS_ADMIN]
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    # A backstop: by default, the agent sheds load from 410 MiB and exits above 512 MiB.
    limits: {memory: 1Gi}
  # More fields of the pod's spec.
  podSpec:
    priorityClassName: system-node-critical
    tolerations:
      - operator: Exists

networkPolicy:
  enabled: true
  # Address ranges of the agents. They use their host's network, which pod selectors do not match. Empty: any
  # source may reach the gRPC port, and needs a token or certificate.
  agentCIDRs: []
  # NetworkPolicy peers that may reach the HTTP and gRPC ports, such as Grafana or OpenTelemetry collectors.
  # Default: the pods of this namespace.
  clients:
    - podSelector: {}
  # NetworkPolicy peers that may reach nodes and store servers as members do, such as another shard's release.
  peers: []
