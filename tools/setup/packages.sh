# shellcheck shell=bash
# Installs packages with apt, pip and from conda-forge. Servers are unpacked into the cache instead, so that
# they bring no service, account or configuration with them. Sourced by ./dev.

SERVERS=$CACHE/servers
export PATH=$ROOT/tools/bin:$SERVERS/usr/sbin:$SERVERS/usr/bin:$SERVERS/postgresql:$PATH
# First in PATH for programs that need Debian's Python, Java or Go, or the libraries that apt gives them.
DEBIAN_PATH=/usr/lib/jvm/default-java/bin:/usr/bin

# --- apt ---

missing_packages() {
    local name
    for name in "$@"; do
        [ "$(dpkg-query -W -f='${db:Status-Status}\n' "$name" 2>/dev/null | grep -cx installed)" != 0 ] ||
            echo "$name"
    done | sort -u
}

update_package_index() {
    [ -z "${IS_INDEX_UPDATED:-}" ] || return 0
    require_root "to install system packages with apt"
    logged "update the package index" as_root apt-get update -o DPkg::Lock::Timeout=120
    IS_INDEX_UPDATED=1
}

# Lists these packages and their dependencies, as far as apt would have to install them.
planned_packages() {
    apt-get install --simulate --no-install-recommends "$@" | awk '/^Inst / { print $2 }' | sort
}

# Lists the links that start a service at boot.
boot_links() {
    { find /etc/systemd/system/*.wants /etc/rc[S2].d/S* -type l 2>/dev/null || true; } | sort
}

# Runs as root. Debian's packages start and enable their services: a policy prevents the first, and the
# second is undone.
install_without_services() {
    local before link status=0
    before=$(boot_links)
    if [ ! -e /usr/sbin/policy-rc.d ]; then
        trap 'rm -f /usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
        chmod 755 /usr/sbin/policy-rc.d
    fi
    DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 \
        apt-get install -y --no-install-recommends -o DPkg::Lock::Timeout=120 "$@" || status=$?
    for link in $(comm -13 <(echo "$before") <(boot_links)); do
        case $link in
            /etc/rc?.d/*) update-rc.d "${link#/etc/rc?.d/S??}" disable ;;
            *) rm -f "$link" ;;
        esac
    done
    return $status
}

# setup_packages NAME...: installs the missing ones, after listing them with their dependencies.
setup_packages() {
    local missing planned
    mapfile -t missing < <(missing_packages "$@")
    [ ${#missing[@]} != 0 ] || return 0
    say "missing system packages: ${missing[*]}"
    update_package_index
    planned=$(planned_packages "${missing[@]}") || fail "apt cannot install them" "see its message above"
    say "with their dependencies, apt will install or upgrade $(wc -l <<<"$planned") packages:"
    xargs <<<"$planned" | fold -s -w 100 | sed 's/^/    /'
    logged "install the system packages" as_root bash -c \
        "$(declare -f boot_links install_without_services); install_without_services \"\$@\"" \
        bash "${missing[@]}"
}

# unpack_packages DIRECTORY NAME...: downloads and extracts packages, without running their scripts.
unpack_packages() (
    update_package_index
    downloads=$(mktemp -d)
    trap 'rm -rf "$downloads"' EXIT
    mkdir -p "$1" && cd "$downloads" && apt-get download "${@:2}" || return
    for package in *.deb; do dpkg --extract "$package" "$1" || return; done
)

# --- servers ---

dependencies_of() { apt-cache depends --important "$@" | awk '$1 ~ /Depends:$/ { print $2 }' | sort -u; }

# Prints the packages that have a server's programs.
server_packages() {
    case $1 in
        redis) echo redis-server redis-tools ;;
        mariadb) echo mariadb-{server,client}{,-core} ;;
        postgresql)
            dependencies_of postgresql | sed -n 's/^postgresql-\([0-9]*\)$/& postgresql-client-\1/p' ;;
        *) echo "$1" ;;
    esac
}

# setup_servers NAME...: makes these servers available in PATH. Only their shared libraries are installed.
setup_servers() {
    local name missing=() packages libraries
    mkdir -p "$SERVERS/unpacked"
    for name in "$@"; do [ -e "$SERVERS/unpacked/$name" ] || missing+=("$name"); done
    if [ ${#missing[@]} != 0 ]; then update_package_index; fi
    for name in "${missing[@]}"; do
        read -ra packages < <(server_packages "$name")
        logged "unpack $name into the cache" unpack_packages "$SERVERS" "${packages[@]}"
        case $name in
            postgresql) ln -sfn "usr/lib/postgresql/${packages[0]#*-}/bin" "$SERVERS/postgresql" ;;
            # mariadb-install-db would make this program setuid root.
            mariadb) rm -rf "$SERVERS/usr/lib/mysql/plugin/auth_pam_tool_dir" ;;
        esac
        # LLVM is for PostgreSQL's JIT compiler, and JavaScript for Prometheus' UI.
        dependencies_of "${packages[@]}" | awk '/^(z?lib|tzdata)/ && !/^lib(llvm|js-)|-perl$/' \
            >"$SERVERS/unpacked/$name"
    done
    # The cache may have been restored on a host that lacks the libraries.
    mapfile -t libraries < <(cd "$SERVERS/unpacked" && cat "$@")
    setup_packages "${libraries[@]}"
}

# nginx_temp_paths DIRECTORY: prints directives that replace nginx's defaults in /var/lib, which do not exist.
nginx_temp_paths() { printf '%s ' {client_body,proxy,fastcgi,uwsgi,scgi}"_temp_path $1;"; }

# --- PyPI and conda-forge ---

# pip_install DIR REQUIREMENTS: creates a virtual environment with exactly the pinned packages.
pip_install() {
    /usr/bin/python3 -m venv --clear --without-pip "$1" && pip_into "$1" --require-hashes -r "$2"
}

# pip_into DIR ARGUMENT...: runs pip from the wheel that python3-venv ships, because installing pip into each
# environment takes longer than most of the downloads.
pip_into() {
    "$1/bin/python" "$(echo /usr/share/python-wheels/pip-*.whl)/pip" install --quiet --no-cache-dir \
        --disable-pip-version-check --only-binary :all: "${@:2}"
}

conda() {
    local dir=$CACHE/conda/rattler list=$ROOT/tools/requirements/rattler.txt
    cmp -s "$list" "$dir/installed.txt" ||
        { pip_install "$dir" "$list" && cp "$list" "$dir/installed.txt"; } || return
    "$dir/bin/python" "$ROOT/tools/setup/conda.py" "$@"
}

# conda_package NAME=VERSION...: installs packages from conda-forge, and sets CONDA_DIR to their directory.
conda_package() {
    CONDA_DIR=$CACHE/conda/${1/=/-}
    [ ! -e "$CONDA_DIR/installed" ] || return 0
    setup_packages ca-certificates python3-venv
    logged "fetch $1" conda install "$CONDA_DIR" "$@"
    touch "$CONDA_DIR/installed"
}

conda_tool() { conda_package "$@" && PATH=$CONDA_DIR/bin:$PATH; }
