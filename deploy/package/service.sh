# shellcheck shell=sh
# Manages the user and services of one package. `./dev package` puts this into the maintainer scripts of the
# .deb and .rpm and into install.sh, after setting ACCOUNT, STATE, SERVICE, and UNITS in their start order.

create_account() {
    getent group "$ACCOUNT" >/dev/null || groupadd --system "$ACCOUNT"
    getent passwd "$ACCOUNT" >/dev/null ||
        useradd --system --gid "$ACCOUNT" --home-dir "$STATE" --shell /usr/sbin/nologin "$ACCOUNT"
}

# Package managers leave the tarball's directory out of the path.
PATH=$PATH:/usr/local/bin

# Creates the first tokens: the administrator's, and one for the agent on this host.
create_tokens() (
    cd /etc/metaflow || exit
    umask 077
    rm -f tokens.new
    for scope in admin agent; do
        [ -s $scope.token ] ||
            metaflow ctl token create --file tokens.new --name $scope --scope $scope >$scope.token
    done
    touch tokens.new
    share tokens.new metaflow
    mv tokens.new tokens.toml
)

# share FILE GROUP: lets a group read a file, if both exist. The packages can be installed in either order.
share() {
    if [ -e "$1" ] && getent group "$2" >/dev/null; then chgrp "$2" "$1" && chmod 640 "$1"; fi
}

print_login_link() {
    for _ in 1 2 3 4 5 6 7 8 9 10; do
        if link=$(metaflow login 2>/dev/null); then
            printf 'To log in to MetaFlow, open this link within ten minutes:\n\n    %s\n\n' "$link"
            break
        fi
        sleep 1
    done
    echo "'sudo metaflow login' prints a new link."
}

# False in a chroot or an image build.
systemd_runs() { [ -d /run/systemd/system ]; }

# Debian lets administrators forbid starting services.
may_start() {
    [ ! -x /usr/sbin/policy-rc.d ] || { /usr/sbin/policy-rc.d "$1" restart; [ $? != 101 ]; }
}

# after_install first|upgrade
after_install() {
    create_account
    is_new_node=false
    if [ "$ACCOUNT" = metaflow ] && [ ! -e /etc/metaflow/tokens.toml ]; then
        create_tokens
        is_new_node=true
    fi
    share /etc/metaflow/agent.token metaflow-agent
    if systemd_runs; then systemctl daemon-reload; fi
    [ -z "${METAFLOW_NO_START:-}" ] || return 0
    if [ "$1" = first ] && command -v systemctl >/dev/null; then
        # This fails if the unit is masked, which must not fail the installation.
        systemctl --quiet enable "$SERVICE" || true
    fi
    systemd_runs || return 0
    for unit in $UNITS; do
        systemctl --quiet is-enabled "$unit" || systemctl --quiet is-active "$unit" || continue
        may_start "$unit" || continue
        systemctl restart "$unit" || echo "$unit failed to start: see journalctl -u $unit" >&2
    done
    if $is_new_node && systemctl --quiet is-active "$SERVICE"; then print_login_link; fi
}

before_remove() {
    # shellcheck disable=SC2086 # a list of units
    if systemd_runs; then systemctl stop $UNITS; fi
}

# after_remove remove|purge. The data is never deleted, and so its owner stays too.
after_remove() {
    if [ "$1" = purge ]; then
        for unit in $UNITS; do rm -f "/etc/systemd/system/multi-user.target.wants/$unit"; done
        if [ -d "$STATE" ]; then echo "The data in $STATE and the user $ACCOUNT were kept."; fi
    fi
    if systemd_runs; then systemctl daemon-reload; fi
}
