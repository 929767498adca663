# shellcheck shell=sh
# The body of a tarball's install.sh, which follows service.sh. Installs the files next to the script under
# /usr/local and /etc, or removes them.

# Prints each file's path in the tarball and on this host.
files() {
    find usr ! -type d | while read -r file; do echo "$file /usr/local/${file#usr/}"; done
}

install_files() {
    files | while read -r file target; do
        mkdir -p "$(dirname "$target")"
        # A running program can be replaced, but not overwritten.
        cp -P "$file" "$target.new"
        case $file in
            *.service) sed -i 's|=/usr/bin/|=/usr/local/bin/|' "$target.new" ;;
        esac
        mv -f "$target.new" "$target"
    done
    mkdir -p /etc/metaflow
    for file in etc/metaflow/*; do
        [ -e "/$file" ] || sed 's|/usr/share/|/usr/local/share/|' "$file" >"/$file"
    done
}

refuse() {
    echo "$0: $1" >&2
    exit 1
}

[ "$(id -u)" = 0 ] || refuse "run this as root"
[ ! -e "/usr/lib/systemd/system/$SERVICE" ] || refuse "remove the package ${SERVICE%.*} first"
umask 022
cd "$(dirname "$0")"
case $* in
    "")
        if [ -e "/usr/local/lib/systemd/system/$SERVICE" ]; then kind=upgrade; else kind=first; fi
        install_files
        after_install $kind
        echo "Installed ${SERVICE%.*} in /usr/local. Its configuration is in /etc/metaflow."
        ;;
    --uninstall)
        [ -e "/usr/local/lib/systemd/system/$SERVICE" ] || refuse "${SERVICE%.*} is not installed"
        before_remove
        files | while read -r file target; do rm -f "$target"; done
        after_remove purge
        ;;
    *) refuse "usage: install.sh [--uninstall]" ;;
esac
