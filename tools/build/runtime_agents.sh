# shellcheck shell=bash
# Builds and verifies the committed agents for Java and Node.js. Sourced by ./dev.

# Like the eBPF object, they are committed with a hash of their sources, so that building the agent needs
# neither a JDK nor a cross compiler.
JAVA_AGENT=$ROOT/agent/java
declare -A RUNTIME_SOURCES=([java]="src LICENSE-asm build.py probes.c" [nodejs]="agent.js build.py probes.c")

runtime_sources_hash() {
    # shellcheck disable=SC2086 # a list of paths
    (cd "$ROOT/agent/$1" && find ${RUNTIME_SOURCES[$1]} -type f |
        LC_ALL=C sort | xargs sha256sum | sha256sum | cut -d' ' -f1)
}

# build_runtime_agent NAME FILE [PACKAGE...]
build_runtime_agent() {
    mkdir -p "$CACHE"
    local cross=(gcc-aarch64-linux-gnu libc6-dev-arm64-cross)
    [ "$(uname -m)" = x86_64 ] || cross=(gcc-x86-64-linux-gnu libc6-dev-amd64-cross)
    setup_packages "${BUILD_PACKAGES[@]}" "${@:3}" "${cross[@]}"
    # Debian's compilers, so that the committed files do not depend on the host.
    PATH=$DEBIAN_PATH:$PATH /usr/bin/python3 "$ROOT/agent/$1/build.py" ||
        fail "the build of agent/$1" "see the compiler output above"
    runtime_sources_hash "$1" >"$ROOT/agent/$1/sources.sha256"
    say "$(stat -c %s "$ROOT/agent/$1/$2") bytes in agent/$1/$2"
}

cmd_java() { build_runtime_agent java agent.jar default-jdk-headless libasm-java; }

cmd_nodejs() { build_runtime_agent nodejs bundle.js; }

check_runtime_agents() {
    local name
    for name in "${!RUNTIME_SOURCES[@]}"; do
        [ "$(runtime_sources_hash "$name")" = "$(cat "$ROOT/agent/$name/sources.sha256")" ] ||
            fail "the sources in agent/$name have changed since they were built" \
                "run ./dev $name and commit the result"
    done
}
