- name: Read the installed version
  ansible.builtin.shell: |
    if [ -e /etc/debian_version ]; then
        echo deb
        dpkg-query -W -f '${db:Status-Status} ${Version}' {{ _package }}
    else
        echo rpm
        rpm -q --qf 'installed %{VERSION}' {{ _package }}
    fi
    true
  register: _installed
  changed_when: false
  check_mode: false

- name: Install another version
  when: _installed.stdout_lines[-1] != 'installed ' + metaflow_version | replace('-', '~')
  vars:
    _format: "{{ _installed.stdout_lines[0] }}"
    _files:
      deb: "{{ _package }}_{{ metaflow_version }}_amd64.deb"
      rpm: "{{ _package }}-{{ metaflow_version }}-1.x86_64.rpm"
    _install:
      deb: apt-get install -y --allow-downgrades -o DPkg::Lock::Timeout=120 -o DPkg::Options::=--force-confold
      rpm: rpm --upgrade --oldpackage
    _copy: "/var/cache/{{ _files[_format] }}"
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ metaflow_packages }}/{{ _files[_format] }}"
        dest: "{{ _copy }}"
        mode: "0644"

    # A store and a node on one host share the package, but each restarts in its own turn.
    - name: Install the package without starting it
      ansible.builtin.shell: "{{ _install[_format] }} {{ _copy }} && rm {{ _copy }}"
      environment: {METAFLOW_NO_START: "1", DEBIAN_FRONTEND: noninteractive}
      changed_when: true
