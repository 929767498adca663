# shellcheck shell=bash
# Builds the UI in ui/. The node embeds it from the directory in METAFLOW_UI. Sourced by ./dev.

NODE_MAJOR=26
# The release that is fetched if this machine's Node.js is older.
NODE_FALLBACK=$NODE_MAJOR.10.0
# Has only links to node and npm, so that it can be put first in PATH.
NODE_BIN=$CACHE/node/$NODE_MAJOR/bin
# The fleet's test and benchmark run the UI's own code.
export METAFLOW_TEST_NODE=$NODE_BIN/node

# has_node DIRECTORY: succeeds if it has npm and a recent enough Node.js.
has_node() {
    local version
    [ -x "$1/npm" ] && version=$("$1/node" --version 2>/dev/null) &&
        [[ $version =~ ^v([0-9]+) ]] && ((BASH_REMATCH[1] >= NODE_MAJOR))
}

setup_node() {
    local dir
    ! has_node "$NODE_BIN" || return 0
    dir=$(dirname "$(command -v node || true)")
    if [[ $dir != /* ]] || ! has_node "$dir"; then
        conda_package "nodejs=$NODE_FALLBACK"
        dir=$CONDA_DIR/bin
    fi
    mkdir -p "$NODE_BIN"
    ln -sf "$(realpath "$dir/node")" "$NODE_BIN/node"
    ln -sf "$(realpath "$dir/npm")" "$NODE_BIN/npm"
}

# in_npm_package DIRECTORY COMMAND...: runs a command there with Node.js and the locked packages.
in_npm_package() {
    setup_node
    local dir=$ROOT/$1
    if ! cmp -s "$dir/package-lock.json" "$dir/node_modules/installed.json"; then
        logged "install the npm packages of $1" env PATH="$NODE_BIN:$PATH" \
            npm --prefix "$dir" ci --ignore-scripts
        cp "$dir/package-lock.json" "$dir/node_modules/installed.json"
    fi
    (cd "$dir" && PATH="$dir/node_modules/.bin:$NODE_BIN:$PATH" "${@:2}")
}

in_ui() { in_npm_package ui "$@"; }

# Builds the UI unless a build of the same sources is cached, and exports its location for cargo.
setup_ui() {
    local state dir
    state=$(cd "$ROOT" && find ui deploy/grafana/dashboards \
        \( -name node_modules -o -path ui/grafana \) -prune -o -type f -print0 |
        sort -z | xargs -0 sha256sum | sha256sum | cut -c1-16)
    dir=$CACHE/ui/$state
    if [ ! -r "$dir/index.html.gz" ]; then
        rm -rf "$dir.new"
        in_ui true
        logged "build the UI" in_ui vite build --outDir "$dir.new"
        rm -rf "$dir"
        mv "$dir.new" "$dir"
    fi
    export METAFLOW_UI=$dir
    say "ui: $dir"
}

# Builds the UI, or runs a command in ui/. `./dev ui vite` starts the development server.
cmd_ui() {
    if [ $# = 0 ]; then setup_ui; else in_ui "$@"; fi
}

# Checks formatting, types, unit tests and bundle size.
check_ui() {
    in_ui npm run --silent check || fail "UI checks" "'./dev ui npm run format' fixes the formatting"
    in_ui npm test --silent || fail "UI unit tests" "to run one: ./dev ui vitest run NAME"
    setup_ui
    in_ui node tests/size.js "$METAFLOW_UI" || fail "UI bundle size" "lazy-load more of the UI"
}

# Runs the browser tests against the demo, which is stopped when this function returns.
check_ui_in_browser() (
    setup_packages chromium
    demo_start
    show_once
    METAFLOW_URL=http://127.0.0.1:$HTTP_PORT METAFLOW_PROGRAM=$CARGO_TARGET_DIR/debug/metaflow \
        in_ui node --test --test-concurrency=1 \
        tests/{browser,dashboards,editing,exploring,fleet,login,operating,tasks}.test.js ||
        fail "UI browser tests" "see the failures above"
)
