# shellcheck shell=bash
# ./dev bench matrix: installs the peers, and runs bench/matrix on release builds. Sourced by ./dev.

# The only log or trace store that Debian or conda-forge has built.
JAEGER_PACKAGE=(linux-64/jaeger-all-in-one-1.31.0-ha770c72_0.tar.bz2
    2023dd489e901052100a6ca47fd29d7f569db9493332460eb2e0ea6cd9ca95ac)
JAEGER=$CACHE/conda/$(basename "${JAEGER_PACKAGE[0]}" .tar.bz2)

install_jaeger() { conda unpack "$JAEGER" "${JAEGER_PACKAGE[@]}" && touch "$JAEGER/installed"; }

# run_matrix PROGRAMS [OPTION...]: PROGRAMS is the directory of the node and the agent.
run_matrix() {
    local logs=()
    [ ! -d "$METAFLOW_CORPUS/logs" ] || logs=(--logs "$METAFLOW_CORPUS/logs")
    {
        printf '%s, commit %s\n' "$(describe_processor)" "$(git rev-parse --short HEAD)"
        # Debian unstable has only the latest version. Its VictoriaMetrics does not report one.
        "$SENDERS/bin/prometheus" --version | sed -n 1p
        printf '%s\n\n' "$(basename "$JAEGER")"
        PATH=$1:$SENDERS/bin:$JAEGER/bin:$PATH /usr/bin/python3 -B bench/matrix/main.py "${logs[@]}" "${@:2}"
    } | tee bench/matrix.txt || fail "matrix" "see the output above"
}

bench_matrix() {
    is_root || { skip matrix "it needs root" && return; }
    setup_prometheus || { skip matrix "it needs Debian's packages" && return; }
    setup_packages iproute2
    [ -e "$JAEGER/installed" ] || logged "fetch Jaeger" install_jaeger
    cmd_build
    cmd_engine
    run_matrix "$CARGO_TARGET_DIR/release" "$@"
}
