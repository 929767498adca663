# shellcheck shell=bash
# Builds and verifies the committed Java agent. Sourced by ./dev.

# Like the eBPF object, it is committed with a hash of its sources, so that building the agent needs no JDK.
JAVA_AGENT=$ROOT/agent/java

java_sources_hash() {
    (cd "$JAVA_AGENT" && find src LICENSE-asm build.py probes.c -type f |
        LC_ALL=C sort | xargs sha256sum | sha256sum | cut -d' ' -f1)
}

cmd_java() {
    mkdir -p "$CACHE"
    local cross=(gcc-aarch64-linux-gnu libc6-dev-arm64-cross)
    [ "$(uname -m)" = x86_64 ] || cross=(gcc-x86-64-linux-gnu libc6-dev-amd64-cross)
    setup_packages "${BUILD_PACKAGES[@]}" default-jdk-headless libasm-java "${cross[@]}"
    python3 "$JAVA_AGENT/build.py" || fail "the Java agent" "see the compiler output above"
    java_sources_hash >"$JAVA_AGENT/sources.sha256"
    say "Java agent: $(stat -c %s "$JAVA_AGENT/agent.jar") bytes in agent/java/agent.jar"
}

check_java_hash() {
    [ "$(java_sources_hash)" = "$(cat "$JAVA_AGENT/sources.sha256")" ] ||
        fail "the sources in agent/java have changed since agent.jar was built" \
            "run ./dev java and commit the result"
}
