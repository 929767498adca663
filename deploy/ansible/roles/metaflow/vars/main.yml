_is_agent: "{{ metaflow_component == 'agent' }}"
_package: "metaflow-{{ 'agent' if _is_agent else 'node' }}"
# The program, and also its user and group.
_program: "{{ 'metaflow-agent' if _is_agent else 'metaflow' }}"
_unit: "metaflow-{{ metaflow_component }}"
_config: "{{ 'store.env' if metaflow_component == 'store' else metaflow_component + '.toml' }}"
_address: "{{ metaflow_address | default(ansible_host) | default(inventory_hostname) }}"
_certificate: "{{ 'agent' if _is_agent else inventory_hostname }}"

_passwords:
  store: [store-password, store-query-password]
  node: [store-password, store-query-password, cluster-secret]
  agent: []

# Validates the file that follows. The store has no such option.
_check_config:
  node: /usr/bin/metaflow node --check-config --config
  agent: /usr/bin/metaflow-agent --check-config --config

_curl: "curl -fsS -m 5 --noproxy '*' --cacert /etc/metaflow/tls/ca.crt https://{{ _address }}"
# Succeeds once the service is ready. An agent writes status.json when it has started.
_is_ready:
  store: "{{ _curl }}:8443/ping"
  node: "{{ _curl }}:20416/health/ready"
  agent: >-
    systemctl is-active metaflow-agent &&
    [ /var/lib/metaflow-agent/status.json -nt /etc/metaflow/.metaflow-agent.started ]
