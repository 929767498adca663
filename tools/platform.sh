# shellcheck shell=bash
# Refuses unsupported hosts before anything is installed. Sourced by ./dev ahead of the other scripts, and
# written for bash 3.2, which macOS ships.

OTHER_PLATFORMS="use Debian 12, Debian 13 or Ubuntu 24.04 on x86_64: in a virtual machine, or in the dev \
container (.devcontainer/). To run MetaFlow on another Linux, install its packages (docs/install.md)"

check_platform() {
    local system
    system=$(uname -sm)
    case $system in
        "Linux x86_64")
            grep -qw -m1 avx2 /proc/cpuinfo ||
                fail "this CPU has no AVX2" "the embedded engine needs a CPU of 2013 or later" ;;
        "Linux aarch64") ;;
        *) fail "$system is not supported" "$OTHER_PLATFORMS" ;;
    esac
    # shellcheck source=/dev/null
    system=$(. /etc/os-release 2>/dev/null && echo "$ID ${VERSION_ID:-}" || echo "this distribution")
    case $system in
        "debian 12" | "debian 13" | "ubuntu 24.04") ;;
        *)
            have apt-get || fail "$system is not supported" "$OTHER_PLATFORMS"
            [ -n "${METAFLOW_UNTESTED_PLATFORM:-}" ] || fail "$system is not supported" \
                "$OTHER_PLATFORMS. METAFLOW_UNTESTED_PLATFORM=1 tries this system's apt anyway" ;;
    esac
}

# What running a node and an agent requires, beyond building them.
check_runtime_platform() {
    printf '5.10\n%s\n' "$(uname -r)" | sort -V --check=quiet ||
        fail "Linux $(uname -r) is not supported" "the agent needs Linux 5.10 or later"
    check_engine_platform
}

check_engine_platform() {
    [ "$(uname -m)" = x86_64 ] || [ -n "${METAFLOW_ENGINE:-}" ] ||
        fail "there is no prebuilt embedded engine for $(uname -m)" \
            "use an x86_64 host, or build libchdb.so and set METAFLOW_ENGINE to it"
}
