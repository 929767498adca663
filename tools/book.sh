# shellcheck shell=bash
# ./dev book: builds the documentation site and checks its links. Sourced by ./dev.

MDBOOK_VERSION=0.5.2

cmd_book() {
    local dir=$CACHE/mdbook/$MDBOOK_VERSION
    if [ ! -x "$dir/bin/mdbook" ] && command -v micromamba >/dev/null; then
        logged "fetch mdBook" micromamba create -y -q -p "$dir" -c conda-forge "mdbook=$MDBOOK_VERSION"
    fi
    PATH=$dir/bin:$PATH
    if ! command -v mdbook >/dev/null; then
        say "documentation site: skipped, neither mdbook nor micromamba, which fetches it, is installed"
        return
    fi
    python3 "$ROOT/tools/book.py" "$ROOT" "$CARGO_TARGET_DIR/site" ||
        fail "the documentation site" "see the output above"
    say "open $CARGO_TARGET_DIR/site/book/index.html"
}
