# Two regions, each with its own store. See docs/ansible.md.
all:
  vars:
    metaflow_version: 0.1.0
  children:
    eu:
      vars: {metaflow_region: eu}
      hosts:
        eu-1: {ansible_host: 10.1.0.1, metaflow_node_id: 1}
        eu-2: {ansible_host: 10.1.0.2, metaflow_node_id: 2}
        eu-web: {ansible_host: 10.1.1.1}
    us:
      vars: {metaflow_region: us}
      hosts:
        us-1: {ansible_host: 10.2.0.1, metaflow_node_id: 3}
        us-web: {ansible_host: 10.2.1.1}

    # The servers of a region mirror each other. In production, give them their own hosts.
    metaflow_stores:
      hosts: {eu-1: {}, eu-2: {}, us-1: {}}
    metaflow_nodes:
      hosts: {eu-1: {}, eu-2: {}, us-1: {}}
    metaflow_agents:
      hosts: {eu-web: {}, us-web: {}}
