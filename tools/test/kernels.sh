# shellcheck shell=bash
# ./dev kernels: tests the agent on other kernels in QEMU, without hardware virtualization. Sourced by ./dev.
# The VM's kernel and shell are downloaded from Debian but not installed. Everything else (the agent, its
# tests, Python and libraries) is copied from this host.

# Debian release for each kernel version.
declare -A KERNEL_SUITES=([5.10]=bullseye [6.1]=bookworm [6.12]=trixie)
# Kernel used by `./dev test`: widely deployed, and lacks the tracepoints that the agent prefers.
DEFAULT_TEST_KERNEL=6.1
# QEMU, and build dependencies of the test programs.
KERNEL_PACKAGES=(qemu-system-x86 curl g++ golang-go golang-github-lib-pq-dev)
# Timeout per kernel, in seconds. Booting takes 4 s and the tests a few minutes, but the host may be busy.
KERNEL_TIMEOUT=1800
KERNEL_CPUS=2
# Tests in agent/tests/ebpf_capture.rs that only need Python, curl and prebuilt programs.
KERNEL_TESTS=(
    hook_modes:: programs:: own_connections ipv6 a_killed_agent each_message tls::tls_requests
    go::go_tls_requests rust::a_server rust::a_client unix::unix_sockets
)

# Prints why kernels cannot be tested on this host, or nothing if they can.
kernels_problem() {
    if [ "$(uname -m)" != x86_64 ]; then
        echo "the images are for x86_64"
    elif ! command -v apt-get >/dev/null || [ -z "$(kernel_sources bookworm)" ]; then
        echo "this host has no Debian mirror in its apt sources"
    fi
}

# kernel_sources RELEASE: prints sources.list entries that use this host's mirrors.
kernel_sources() {
    local uri label suite
    # shellcheck disable=SC2016 # these are apt's placeholders
    apt-get indextargets --format '$(ORIGIN)|$(LABEL)|$(REPO_URI)' 'Created-By: Packages' 2>/dev/null |
        sort -u | sed -n 's/^Debian|//p' | while IFS='|' read -r label uri; do
        suite=$1
        [ "$label" != Debian-Security ] || suite=$1-security
        echo "deb $uri $suite main"
    done
}

# fetch_kernel VERSION: downloads the latest kernel of that series and a matching busybox to the cache.
fetch_kernel() {
    local dir=$CACHE/kernels/fetch.$1 package name
    rm -rf "$dir"
    mkdir -p "$dir/lists/partial" "$dir/archives/partial" "$dir/unpacked"
    kernel_sources "${KERNEL_SUITES[$1]}" >"$dir/sources.list"
    local apt=(
        -o Dir::Etc::SourceList="$dir/sources.list" -o Dir::Etc::SourceParts=/dev/null
        -o Dir::State::Lists="$dir/lists" -o Dir::State::Status=/dev/null -o Dir::Cache="$dir"
        -o APT::Sandbox::User= -o Acquire::Languages=none
        -o Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false
    )
    apt-get "${apt[@]}" update || return 1
    package=$(apt-cache "${apt[@]}" depends linux-image-cloud-amd64 |
        sed -n 's/^ *Depends: \(linux-image-[0-9][^ ]*\)$/\1/p' | head -n1)
    [ -n "$package" ] || { echo "no linux-image-cloud-amd64 in ${KERNEL_SUITES[$1]}"; return 1; }
    (cd "$dir" && apt-get "${apt[@]}" download "$package" busybox-static) || return 1
    for name in "$dir"/*.deb; do
        dpkg-deb --fsys-tarfile "$name" |
            tar -x -C "$dir/unpacked" --wildcards --exclude='./lib/modules' \
                './boot/vmlinuz-*' './bin/busybox' './usr/bin/busybox' 2>/dev/null || true
    done
    mkdir -p "$CACHE/kernels/$1"
    mv "$dir"/unpacked/boot/vmlinuz-* "$CACHE/kernels/$1/vmlinuz" || return 1
    mv "$(find "$dir/unpacked" -name busybox | head -n1)" "$CACHE/kernels/$1/busybox" || return 1
    rm -rf "$dir"
}

# setup_kernels VERSION...: prints the reason and fails if kernels cannot be tested.
setup_kernels() {
    local problem version
    [ -n "$(kernel_sources bookworm)" ] || update_package_index
    problem=$(kernels_problem)
    if [ -n "$problem" ]; then
        skip kernels "$problem"
        return 1
    fi
    setup_packages "${KERNEL_PACKAGES[@]}"
    for version in "$@"; do
        [ -n "${KERNEL_SUITES[$version]:-}" ] ||
            fail "unknown kernel '$version'" "use one of these: ${!KERNEL_SUITES[*]}"
        if [ ! -r "$CACHE/kernels/$version/vmlinuz" ] || [ ! -x "$CACHE/kernels/$version/busybox" ]; then
            if ! (logged "fetch Linux $version" fetch_kernel "$version"); then
                skip kernels "this machine's Debian mirrors do not serve Linux $version"
                return 1
            fi
        fi
    done
    say "kernels: $CACHE/kernels ($*)"
}

# kernel_add TREE FILE [DEST]: copies a binary without debug info, along with its shared libraries.
kernel_add() {
    local tree=$1 file=$2 destination=${3:-$2} library
    mkdir -p "$tree$(dirname "$destination")"
    strip --strip-debug -o "$tree$destination" "$(readlink -f "$file")" || return 1
    ldd "$file" 2>/dev/null | grep -o '/[^ ]*' | while read -r library; do
        if [ ! -e "$tree$library" ]; then
            mkdir -p "$tree$(dirname "$library")" && cp -L "$library" "$tree$library"
        fi
    done
}

# kernel_image BUSYBOX FILE: builds the initramfs from the binaries in KERNEL_*.
kernel_image() {
    local tree library python part without=()
    tree=$(mktemp -d "$CACHE/kernels/image.XXXXXX")
    mkdir -p "$tree"/{bin,dev,etc,proc,root,sys,tmp,usr/bin,var/tmp}
    cp "$1" "$tree/bin/busybox"
    # A compiler outside /usr has its runtime libraries where only this index finds them.
    cp /etc/ld.so.cache "$tree/etc/"
    cp "$ROOT/tools/test/kernel-init" "$tree/init"
    chmod 755 "$tree/init" "$tree/bin/busybox"
    printf '%s\n' "${KERNEL_TESTS[@]}" >"$tree/etc/tests"
    kernel_add "$tree" "$KERNEL_AGENT" /usr/bin/metaflow-agent || return 1
    kernel_add "$tree" "$KERNEL_CAPTURE_TESTS" /usr/bin/ebpf-capture || return 1
    # The rustls tests probe this binary. Under emulation, reading all its symbols can exceed the agent's CPU
    # time limit for one file.
    strip --strip-all --wildcard --keep-symbol='*rustls*' "$tree/usr/bin/ebpf-capture" || return 1
    kernel_add "$tree" "$KERNEL_HOST_TESTS" /usr/bin/host-events || return 1
    kernel_add "$tree" "$(readlink -f /usr/bin/python3)" /usr/bin/python3 || return 1
    kernel_add "$tree" /usr/bin/curl || return 1
    kernel_add "$tree" /usr/bin/setpriv || return 1
    cp "$ROOT/deploy/systemd/metaflow-agent.service" "$tree/etc"
    chmod 755 "$tree"
    kernel_peers "$tree/usr/bin" || return 1
    python=$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
    mkdir -p "$tree$python"
    for part in 'config-*' ensurepip lib2to3 pydoc_data test idlelib distutils dist-packages site-packages; do
        without+=(--exclude="./$part")
    done
    tar -C "$python" -c "${without[@]}" . | tar -C "$tree$python" -x
    for library in "$python"/lib-dynload/*.so; do kernel_add "$tree" "$library"; done
    (cd "$tree" && find . | "$1" cpio -o -H newc 2>/dev/null) >"$2"
    rm -rf "$tree"
}

# kernel_peers DIR: prebuilds the test programs, which the tests build themselves outside the VM.
kernel_peers() {
    local name
    for name in busy idle; do
        cc -O0 -fno-omit-frame-pointer -pthread -o "$1/$name" \
            "$ROOT/agent/tests/host_events/$name.c" || return 1
    done
    GO111MODULE=off GOPATH=/usr/share/gocode GOFLAGS='' GOCACHE="$CACHE/kernels/go-build" \
        /usr/bin/go build -o "$1/shop" "$ROOT/agent/tests/ebpf_capture/go/shop.go"
}

# boot_kernel VERSION: boots the kernel and reads the verdict from the last console line. QEMU runs
# single-threaded: with one thread per CPU, a CPU could execute a stale instruction where the kernel had just
# placed a uprobe, which crashed Go programs.
boot_kernel() {
    local image=$CACHE/kernels/$1.cpio log=$CACHE/log/kernel-$1.log started=$SECONDS passed
    kernel_image "$CACHE/kernels/$1/busybox" "$image" || fail "the image for Linux $1" "see the output above"
    mkdir -p "$CACHE/log"
    # Without --foreground, QEMU gets its own process group and outlives an interrupted run.
    timeout --foreground "$KERNEL_TIMEOUT" qemu-system-x86_64 -accel tcg,thread=single -cpu max,la57=off \
        -smp "$KERNEL_CPUS" -m 1024 -display none -monitor none -no-reboot -nic none -serial "file:$log" \
        -kernel "$CACHE/kernels/$1/vmlinuz" -initrd "$image" -append "console=ttyS0 quiet panic=-1" \
        </dev/null || say "Linux $1: QEMU did not exit cleanly"
    sed -i 's/\r$//' "$log"
    rm -f "$image"
    if ! grep -qx 'verdict: good' "$log"; then
        tail -n 60 "$log" >&2
        fail "the agent in Linux $1" "see the output above; the full console log is in $log"
    fi
    passed=$(awk '/^test result: ok/ { passed += $4 } END { print passed }' "$log")
    say "Linux $1: $(grep -c '^ok: ' "$log") checks and $passed tests in $((SECONDS - started)) s"
}

# Builds the binaries as `./dev test` does. Sets KERNEL_AGENT, KERNEL_CAPTURE_TESTS and KERNEL_HOST_TESTS.
kernel_programs() {
    cd "$ROOT" || return 1
    # Cargo builds the agent along with its integration tests.
    KERNEL_AGENT=$CARGO_TARGET_DIR/debug/metaflow-agent
    KERNEL_CAPTURE_TESTS=$(kernel_tests ebpf_capture)
    KERNEL_HOST_TESTS=$(kernel_tests host_events)
    [ -x "$KERNEL_CAPTURE_TESTS" ] && [ -x "$KERNEL_HOST_TESTS" ]
}

# kernel_tests NAME: prints the path of that test binary.
kernel_tests() {
    cargo test --locked --workspace --test "$1" --no-run --message-format json |
        sed -n "s/.*\"name\":\"$1\".*\"executable\":\"\([^\"]*\)\".*/\1/p" | tail -n1
}

cmd_kernels() {
    local versions=("$@")
    [ $# -gt 0 ] || versions=(5.10 6.1 6.12)
    setup_kernels "${versions[@]}" || return 0
    setup_build
    kernel_programs || fail "the build" "see the compiler output above"
    on_all_cores boot_kernel -- "${versions[@]}"
}
