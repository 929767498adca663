# shellcheck shell=bash
# ./dev book: builds the documentation site and checks its links. Sourced by ./dev.

MDBOOK_VERSION=0.5.2

cmd_book() {
    conda_tool "mdbook=$MDBOOK_VERSION"
    python3 "$ROOT/tools/build/book.py" "$ROOT" "$CARGO_TARGET_DIR/site" ||
        fail "the documentation site" "see the output above"
    say "open $CARGO_TARGET_DIR/site/book/index.html"
}
