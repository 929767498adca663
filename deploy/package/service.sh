# shellcheck shell=sh
# Manages the user and services of one package. `./dev package` puts this into the maintainer scripts of the
# .deb and .rpm and into install.sh, after setting ACCOUNT, STATE, SERVICE, and UNITS in their start order.

create_account() {
    getent group "$ACCOUNT" >/dev/null || groupadd --system "$ACCOUNT"
    getent passwd "$ACCOUNT" >/dev/null ||
        useradd --system --gid "$ACCOUNT" --home-dir "$STATE" --shell /usr/sbin/nologin "$ACCOUNT"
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
