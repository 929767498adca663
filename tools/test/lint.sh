# shellcheck shell=bash
# ./dev lint: formatting, clippy, dependencies, spelling, and the scripts of every language. Sourced by ./dev.

# shellcheck source=/dev/null
. "$ROOT/tools/lint/checks.sh"

FAILED_CHECKS=()

# check TOOL NAME COMMAND...: runs one check, or skips it if TOOL is missing. Failures are recorded so that
# the remaining checks still run.
check() {
    local tool=$1 name=$2 started=$SECONDS
    shift 2
    if ! command -v "$tool" >/dev/null; then
        skip "$tool" "it is not installed"
    elif "$@"; then
        say "$name: ok ($((SECONDS - started)) s)"
    else
        say "$name: FAILED"
        FAILED_CHECKS+=("$name")
    fi
}

# Checks dependencies against the RustSec advisory database. Only a failure to download the database counts as
# a skip, so that offline hosts can still lint; any other error fails the check.
check_advisories() {
    local name="security advisories" output status=0
    if command -v cargo-deny >/dev/null; then
        output=$(GIT_TERMINAL_PROMPT=0 timeout 20 cargo-deny fetch db 2>&1) || status=$?
        # 124 is the exit status of `timeout`: a firewall may drop packets instead of refusing them.
        if [ $status = 124 ] || { [ $status != 0 ] && [[ $output == *"failed to fetch advisory"* ]]; }; then
            skip advisories "the advisory database is not reachable"
            return
        fi
    fi
    check cargo-deny "$name" cargo deny --locked --log-level error check advisories
}

# Lists the crates that are linked into the selected packages, with their features.
linked_crates() {
    cargo tree --locked --prefix none --format '{p} {f}' "$@" | sed 's/ (\*)$//' | sort -u
}

# If a test dependency enables a feature of a shared crate, the tests compile again what the demo has built.
check_features() {
    local differing
    differing=$(comm -23 <(linked_crates -e normal,no-proc-macro -p metaflow-node -p metaflow-agent) \
        <(linked_crates -e normal,dev,no-proc-macro --workspace))
    [ -n "$differing" ] || return 0
    printf 'The tests enable more features of these crates:\n%s\n' "$differing"
    return 1
}

cmd_lint() {
    cd "$ROOT"
    setup_build
    setup_tools
    check_ebpf_hash
    check_plugins_hash
    check_runtime_agents
    FAILED_CHECKS=()
    check rustfmt "format" cargo fmt --all --check
    check rustfmt "format of the eBPF programs" cargo fmt --manifest-path bpf/probes/Cargo.toml --check
    check rustfmt "format of the plugins" cargo fmt --manifest-path plugins/Cargo.toml --check
    check rustfmt "format of the fuzz targets" cargo fmt --manifest-path fuzz/Cargo.toml --check
    check cargo-deny "licenses, sources, layering" \
        cargo deny --locked --log-level error check bans licenses sources
    check_advisories
    check cargo-shear "unused dependencies" cargo shear
    check cargo "one feature set" check_features
    check typos "spelling" typos
    # The excluded rules do not apply: the scripts share variables and run under `set -e`.
    check shellcheck "shell scripts" \
        shellcheck --exclude SC2034,SC2153,SC2154,SC2164 dev .ci/run tools/bin/* \
        tools/test/kernel-init {tools,tools/*,deploy/package}/*.sh deploy/package/*.bash \
        cluster-tests/{field,field/peers,kubernetes}/*.sh crates/protocols/testdata/record.sh
    check cargo-clippy "clippy" cargo clippy --locked --workspace --all-targets --quiet -- -D warnings
    lint_new_files
    if [ ${#FAILED_CHECKS[@]} -gt 0 ]; then
        local IFS=,
        fail "lint: ${FAILED_CHECKS[*]}" \
            "see the output above; 'cargo fmt' and 'cargo clippy --fix' fix the simple ones"
    fi
}

# Builds the documentation site and the API documentation, failing on broken links.
cmd_doc() {
    cmd_book
    cd "$ROOT"
    setup_build
    RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" \
        cargo doc --locked --workspace --no-deps --document-private-items --quiet ||
        fail "the documentation" "see the output above"
    say "open $CARGO_TARGET_DIR/doc/index.html"
}
