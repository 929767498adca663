# shellcheck shell=bash
# ./dev systemd: installs, upgrades and removes the packages on test hosts, where the shipped units run them.
# Sourced by ./dev; hosts.sh starts the hosts.

SYSTEMD_CASES=(bookworm:deb trixie:deb bookworm:rpm trixie:tar)
systemd_usage="usage: ./dev systemd [CASE ...]  default: ${SYSTEMD_CASES[*]}"
# From the start of the installation to the first request on the service map.
FIRST_MAP_SECONDS_MAX=120

# install_with FORMAT VERSION: prints the command that installs or upgrades both components.
install_with() {
    case $1 in
        deb) echo "apt-get install -qq -y /mnt/metaflow-*_$2_amd64.deb" ;;
        # Debian's RPM database knows none of the installed libraries.
        rpm) echo "rpm --upgrade --nodeps /mnt/metaflow-*-$2-1.x86_64.rpm" ;;
        tar) echo "for name in node agent; do
            tar -C /srv -xf /mnt/metaflow-\$name-$2-linux-x86_64.tar.gz
            /srv/metaflow-\$name-$2-linux-x86_64/install.sh; done" ;;
    esac
}

remove_with() {
    case $1 in
        deb) echo "dpkg --purge metaflow-agent metaflow-node >/dev/null" ;;
        rpm) echo "rpm --erase metaflow-agent metaflow-node" ;;
        tar) echo "for script in /srv/metaflow-*-$2-*/install.sh; do \$script --uninstall; done" ;;
    esac
}

# sees_https HOST PATH: sends a request over TLS, and succeeds if one for that path has been stored.
sees_https() {
    on "$1" curl -sk -o /dev/null "https://127.0.0.1:8443$2"
    has_request "$@"
}

has_request() {
    on "$1" metaflow query -o csv "SELECT auto_service_1 FROM l7_flow_log WHERE request_resource = '$2'" |
        grep -q ^shop
}

# check_guide HOST ADDRESS: runs the guide's commands that connect an agent to a node over TLS.
check_guide() {
    local commands
    commands=$(awk '/^## / { wanted = /Add more hosts/ } /^```$/ { code = 0 } wanted && code
        wanted && /^```sh/ { code = 1; print "cd /root/metaflow-ca 2>/dev/null || true" }
        ' "$ROOT/docs/install.md")
    assert_on "$1" "the commands in docs/install.md do not connect the agent" "
        { ${commands//10.0.0.1/$2}
        } >/dev/null
        until metaflow query \"SELECT request_resource FROM l7_flow_log
            WHERE request_resource = '/guide'\" 2>/dev/null | grep /guide >/dev/null; do
            ((SECONDS < 120))
            curl -sk -o /dev/null https://127.0.0.1:8443/guide
            sleep 1
        done"
}

# check_package_case SUITE:FORMAT ADDRESS OLD_VERSION NEW_VERSION
check_package_case() {
    local format=${1#*:} host=${1/:/-} started units="metaflow-node metaflow-agent"
    host_start "$host" "${1%:*}" "$2"
    assert_on "$host" "the HTTPS server does not start" "
        openssl req -x509 -newkey ed25519 -nodes -subj /CN=shop -keyout /root/key -out /root/crt 2>/dev/null
        cp /usr/bin/openssl /usr/bin/shop
        systemd-run --quiet --unit shop shop s_server -www -accept 8443 -key /root/key -cert /root/crt"

    started=$SECONDS
    assert_on "$host" "the installation failed" "{ $(install_with "$format" "$3"); } >/root/output"
    eventually "$host" $((FIRST_MAP_SECONDS_MAX - SECONDS + started)) "a TLS request" sees_https "$host" /old
    say "$host: a TLS request is on the map $((SECONDS - started)) s after the installation began"
    assert_on "$host" "the services, their users or their files are wrong" "
        systemctl --quiet is-enabled metaflow-node && systemctl --quiet is-enabled metaflow-agent || exit 1
        [ \$(systemctl is-enabled metaflow-store) = disabled ]
        pgrep -u metaflow -x metaflow >/dev/null
        pgrep -u metaflow-agent -x metaflow-agent >/dev/null
        for file in man/man1/metaflow{,-agent}.1.gz bash-completion/completions/metaflow{,-agent}; do
            [ -s /usr/share/\$file ] || [ -s /usr/local/share/\$file ]
        done"

    assert_on "$host" "the node must require a login, and the installer's link must provide one" "
        url=http://127.0.0.1:20416/v1
        if curl -sf \$url/status || runuser -u nobody -- metaflow login 2>/dev/null; then exit 1; fi
        grep -oP '#login=\K[\w.-]+' /root/output | sed 's/.*/{\"token\":\"&\"}/' |
            curl -sSf -c /root/cookies --json @- \$url/session
        curl -sSf -b /root/cookies -o /dev/null \$url/tokens"

    assert_on "$host" "an upgrade must restart the services, and keep the configuration and the agent's key" "
        echo 'zone = \"kept\"' >>/etc/metaflow/agent.toml
        echo 'session_lifetime = \"1h\"' >>/etc/metaflow/node.toml
        sha256sum /etc/metaflow/* /var/lib/metaflow-agent/agent-key >/root/before
        $(install_with "$format" "$4") >/dev/null
        sha256sum --check --quiet /root/before
        for program in metaflow metaflow-agent; do
            until pid=\$(pgrep -o -x \$program); do ((SECONDS < 300)); sleep 0.1; done
            [ /proc/\$pid/exe -ef \$(command -v \$program) ]
        done"
    eventually "$host" 120 "a TLS request after the upgrade" sees_https "$host" /new
    has_request "$host" /old || host_fail "$host" "the upgrade lost stored rows"
    [ "$format" != deb ] || check_guide "$host" "$2"

    assert_on "$host" "a removal must stop the services and delete the programs, but keep the data" "
        [ \"\$(systemctl show --value -p NRestarts $units | xargs)\" = '0 0' ]
        $(remove_with "$format" "$4")
        if pgrep -u metaflow,metaflow-agent; then exit 1; fi
        if find /usr /etc/systemd -name '*metaflow*' ! -type d -o -name libchdb.so | grep .; then exit 1; fi
        [ -d /var/lib/metaflow/store ] && [ -s /var/lib/metaflow-agent/agent-key ]"
    say "$host: installed, upgraded and removed"
}

cmd_systemd() {
    local cases=("$@") name formats old new=99.0.0 number=1
    [ $# != 0 ] || cases=("${SYSTEMD_CASES[@]}")
    for name in "${cases[@]}"; do
        [[ $name =~ ^(bookworm|trixie):(deb|rpm|tar)$ ]] || fail "unknown case '$name'" "$systemd_usage"
    done
    mapfile -t formats < <(printf '%s\n' "${cases[@]#*:}" | sort -u)
    hosts_begin systemd
    old=$(workspace_version)
    test_packages "${formats[@]}"
    test_packages --version $new "${formats[@]}"
    for name in "${cases[@]}"; do check_package_case "$name" "10.1.0.$((number++))" "$old" $new; done
}
