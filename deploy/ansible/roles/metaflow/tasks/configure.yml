- name: Copy the certificates
  ansible.builtin.copy:
    src: "{{ metaflow_secrets }}/tls/{{ item.name }}"
    dest: /etc/metaflow/tls/
    group: "{{ item.group | default('root') }}"
    mode: "{{ '0640' if 'group' in item else '0644' }}"
    directory_mode: "0755"
  loop:
    - {name: ca.crt}
    - {name: "{{ _certificate }}.crt"}
    - {name: "{{ _certificate }}.key", group: "{{ _program }}"}
  diff: false

- name: Copy the passwords
  ansible.builtin.copy:
    content: "{{ lookup('password', metaflow_secrets + '/' + item, length=64, chars='abcdef,digits') }}"
    dest: "/etc/metaflow/{{ item }}"
    group: "{{ _program }}"
    mode: "0640"
  loop: "{{ _passwords[metaflow_component] }}"
  diff: false

# The tokens come first, because validating node.toml reads them.
- name: Write the configuration
  ansible.builtin.template:
    src: "{{ item }}.j2"
    dest: "/etc/metaflow/{{ item }}"
    group: "{{ _program }}"
    mode: "0640"
    validate: "{{ _check_config[metaflow_component] + ' %s' if item == _validated else omit }}"
  loop: "{{ (['tokens.toml'] if metaflow_component == 'node' else []) + [_config] }}"
  vars:
    _validated: "{{ metaflow_component }}.toml"
