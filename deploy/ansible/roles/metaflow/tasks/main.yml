- name: Check the inventory
  ansible.builtin.assert:
    quiet: true
    that:
      - metaflow_version is defined
      - _is_agent or _address is match('^[0-9.]+$')
      - _ids | length == _nodes | length
    fail_msg: >-
      set metaflow_version, a unique metaflow_node_id for each node, and metaflow_address for each node and
      store whose ansible_host is not an IPv4 address
  vars:
    _nodes: >-
      {{ groups.metaflow_nodes | map('extract', hostvars) | map(attribute='metaflow_node_id', default=0)
      | list }}
    _ids: "{{ _nodes | map('int') | select | unique | list }}"

- name: Create a certificate
  ansible.builtin.command:
    cmd: >-
      {{ metaflow_command | quote }} ctl cert bootstrap --directory {{ metaflow_secrets | quote }}/tls
      {{ '--agents' if _is_agent else '--node ' + _names | quote }}
    creates: "{{ metaflow_secrets }}/tls/{{ _certificate }}.crt"
  vars:
    _names: "{{ ([inventory_hostname, _address] + metaflow_names) | join(',') }}"
    ansible_become: false
  delegate_to: localhost
  throttle: 1

- name: Install and configure
  become: "{{ ansible_user | default('') != 'root' }}"
  block:
    - name: Install the package
      ansible.builtin.import_tasks: package.yml
    - name: Configure
      ansible.builtin.import_tasks: configure.yml
    - name: Run the service
      ansible.builtin.import_tasks: service.yml
