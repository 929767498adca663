# Installs, configures and upgrades MetaFlow. Each service must be ready before the next one is changed, and
# the first failure stops the run. See docs/ansible.md.
- name: Stores
  hosts: metaflow_stores
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  roles:
    - {role: metaflow, metaflow_component: store}

- name: Nodes
  hosts: metaflow_nodes
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  roles:
    - {role: metaflow, metaflow_component: node}

- name: Agents
  hosts: metaflow_agents
  serial: [1, 25%]
  any_errors_fatal: true
  gather_facts: false
  roles:
    - {role: metaflow, metaflow_component: agent}
