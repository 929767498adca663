# The role also needs metaflow_version, and a unique metaflow_node_id for each node.

# On the control machine: the directory with the .deb or .rpm files, the directory for the CA, keys, passwords
# and tokens, and the command that creates certificates.
metaflow_packages: "{{ inventory_dir }}/packages"
metaflow_secrets: "{{ inventory_dir }}/secrets"
metaflow_command: metaflow

# Set this on all hosts or on none.
metaflow_region: ""
metaflow_zone: ""
# Nodes and stores listen on metaflow_address, an IPv4 address. Its default is ansible_host.

# More DNS names for this host's certificate, such as a load balancer's.
metaflow_names: []

# API tokens and their scopes. Each token is in metaflow_secrets, as token-NAME.
metaflow_tokens:
  admin: [admin]
  grafana: [read]

# Settings of node.toml and agent.toml, such as {retention: {requests: 7d}}. They override the role's.
metaflow_node_config: {}
metaflow_agent_config: {}
# Which of its region's shards a store server belongs to, or a node writes to.
metaflow_shard: 0
# More options of `metaflow store`, such as --memory 16GiB --threads 8.
metaflow_store_options: ""

# How many seconds a service may take to become ready.
metaflow_ready_timeout: 300
