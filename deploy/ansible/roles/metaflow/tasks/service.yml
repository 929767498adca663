# A handler would forget the restart if a run fails before it. Certificates, tokens and the cluster secret are
# reloaded without one. The configuration is validated again, because a new release may reject an unchanged
# file, and the service's user may be unable to read what it names.
- name: Restart the service if its program, configuration or passwords have changed
  ansible.builtin.shell:
    chdir: /etc/metaflow
    cmd: |
      set -e
      pid=$(systemctl show --value -p MainPID {{ _unit }})
      if ! { systemctl -q is-enabled {{ _unit }} && [ /proc/$pid/exe -ef /usr/bin/{{ _program }} ] &&
          sha256sum --check --status .{{ _unit }}.started; }; then
          if [ {{ metaflow_component }} != store ]; then
              runuser -u {{ _program }} -- {{ _check_config[metaflow_component] | default('') }} \
                  /etc/metaflow/{{ _config }} >&2
          fi
          systemctl -q enable {{ _unit }}
          systemctl stop {{ _unit }}
          umask 077
          sha256sum {{ _config }} {{ '' if _is_agent else 'store-password store-query-password' }} \
              >.{{ _unit }}.started
          systemctl start {{ _unit }}
          echo restarted
      fi
  register: _restart
  changed_when: _restart.stdout == 'restarted'

- name: Wait until the service is ready
  ansible.builtin.shell: |
    end=$(($(date +%s) + {{ metaflow_ready_timeout }}))
    until problem=$({ {{ _is_ready[metaflow_component] }}; } 2>&1); do
        if [ "$(date +%s)" -gt $end ]; then
            echo "$problem"
            journalctl --no-pager --lines 10 --unit {{ _unit }}
            exit 1
        fi
        sleep 1
    done
  changed_when: false
