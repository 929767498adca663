# shellcheck shell=bash
# Linters and type checkers for Python, JavaScript, TypeScript and Svelte, and clippy outside the main
# workspace. They skip the files in exempt.txt. Sourced by lint.sh, and run in the repository's root.

EXEMPT_LIST=$ROOT/tools/lint/exempt.txt
# Pinned, so that the list can only shrink.
EXEMPT_COUNT=427

PYTHON_FILES='\.pyi?$'
SCRIPT_FILES='\.([cm]?[jt]s|[jt]sx)$'
# Tests need no type annotations.
TEST_FILES='(^|/)(tests|testdata|cluster-tests)/|\.test\.[a-z]+$'

exempt_files() { sed '/^#/d' "$EXEMPT_LIST"; }

check_exempt_list() {
    local file count problems=()
    while IFS= read -r file; do
        [ -f "$file" ] || problems+=("$file does not exist; remove it from the list")
    done < <(exempt_files)
    count=$(exempt_files | sort -u | wc -l)
    ((count <= EXEMPT_COUNT)) || problems+=("the list has grown; new files must pass the checks")
    ((count >= EXEMPT_COUNT)) || problems+=("the list has shrunk; lower EXEMPT_COUNT to $count")
    [ ${#problems[@]} != 0 ] || return 0
    printf 'tools/lint/exempt.txt: %s\n' "${problems[@]}"
    return 1
}

# on_new_files PATTERN EXCLUDED_PATTERN COMMAND...: passes the matching files that are neither exempt nor
# ignored to a command, unless there are none.
on_new_files() {
    local all files empty=$CACHE/lint/empty.git
    # To an empty repository, every file is untracked. This also works in a source archive.
    [ -e "$empty/HEAD" ] || git init --quiet --bare "$empty" || return
    all=$(git --git-dir "$empty" --work-tree . ls-files -z --others --exclude-standard | tr '\0' '\n') ||
        return
    mapfile -t files < <(grep -E "$1" <<<"$all" | grep -vE "${2:-^$}" | grep -vxFf "$EXEMPT_LIST" || true)
    [ ${#files[@]} = 0 ] || "${@:3}" "${files[@]}"
}

# Prints the diagnostics on stdin, except those in exempt files, and fails if it printed any. A diagnostic
# starts with a path and its position, and continues on indented lines.
report_new_diagnostics() {
    awk -F '[:(][0-9]+[:,][0-9]+' 'NR == FNR { exempt[$0]; next }
        /^[^ ]/ { is_exempt = $1 in exempt }
        NF && !is_exempt { print; found = 1 }
        END { exit found }' "$EXEMPT_LIST" -
}

run_ruff() { ruff "$1" --quiet --no-cache --config tools/lint/ruff.toml "${@:2}"; }

# Each directory is checked separately, because scripts import their siblings and share names with others.
run_mypy() {
    local dir file files untyped status=0
    while IFS= read -r dir; do
        files=() untyped=()
        for file in "$@"; do [ "$(dirname "$file")" != "$dir" ] || files+=("$file"); done
        # Exempt modules have no annotations, but new code may call them.
        mapfile -t untyped < <(exempt_files | sed -n "s|^$dir/\([^/]*\)\.py$|--untyped-calls-exclude=\1|p")
        mypy --config-file tools/lint/mypy.ini --cache-dir "$CACHE/lint/mypy/$dir" --no-error-summary \
            "${untyped[@]}" "${files[@]}" || status=1
    done < <(dirname "$@" | sort -u)
    return $status
}

run_eslint() {
    in_npm_package tools/lint env -C "$ROOT" eslint --config tools/lint/eslint.config.js --max-warnings 0 "$@"
}

# The compiler and the types of Node.js are the UI's.
run_tsc() {
    local output
    in_ui true
    in_npm_package tools/lint true
    [[ " $*" != *" ui/grafana/"* ]] || in_npm_package ui/grafana true
    output=$(in_ui env -C "$ROOT" tsc --ignoreConfig --noEmit --pretty false --checkJs --strict \
        --noUncheckedIndexedAccess --skipLibCheck --module preserve --moduleDetection force \
        --allowImportingTsExtensions --jsx react-jsx --typeRoots ui/node_modules/@types --types node "$@") &&
        return
    # It also reports on the exempt files that these import. A crash prints no diagnostic.
    [ -n "$output" ] && report_new_diagnostics <<<"$output"
}

# clippy_in WORKSPACE OPTION...: applies the main workspace's clippy lints. They are capped at warnings, so
# that cargo fails only if the code does not compile.
clippy_in() {
    local lints output
    mapfile -t lints < <(sed -n '/^\[workspace.lints.clippy]/,/^\[/ s/^\([a-z_]*\) = .*/-Wclippy::\1/p' \
        Cargo.toml)
    output=$(cd "$1" && CLIPPY_CONF_DIR=$ROOT cargo clippy --quiet --color never --message-format short \
        "${@:2}" -- --cap-lints warn "${lints[@]}" 2>&1) || { echo "$output" && return 1; }
    sed -nE "s|^[^/. ][^ ]*\.rs:[0-9]+:|$1/&|p" <<<"$output" | report_new_diagnostics
}

# Checking needs the sources of `core`, but no linker.
run_ebpf_clippy() {
    setup_rust_src || { skip ebpf-clippy "the sources of core are missing" && return; }
    RUSTC_BOOTSTRAP=1 clippy_in bpf/probes --release --locked --target-dir "$CARGO_TARGET_DIR/bpf"
}

# Uses the main workspace's versions, profile and target directory, to reuse the dependencies it has checked.
# Nothing is linked, so an empty file stands in for libFuzzer, which saves compiling it.
run_fuzz_clippy() {
    local library=$CACHE/lint/libfuzzer.a
    [ -e "$library" ] || touch "$library"
    cp Cargo.lock fuzz/Cargo.lock
    CUSTOM_LIBFUZZER_PATH=$library clippy_in fuzz --config profile.dev.opt-level=0
}

lint_new_files() {
    check sed "list of exempt files" check_exempt_list
    check ruff "format of Python" on_new_files "$PYTHON_FILES" "" run_ruff format --diff
    check ruff "ruff" on_new_files "$PYTHON_FILES" "" run_ruff check
    check mypy "mypy" on_new_files "$PYTHON_FILES" "$TEST_FILES" run_mypy
    check env "ESLint" on_new_files "$SCRIPT_FILES|\.svelte$" "" run_eslint
    # svelte-check covers the UI's TypeScript.
    check env "checkJs" on_new_files "$SCRIPT_FILES" "$TEST_FILES|^ui/src/.*\.ts$" run_tsc
    check cargo-clippy "clippy of the eBPF programs" on_new_files '^bpf/probes/.*\.rs$' "" run_ebpf_clippy
    check cargo-clippy "clippy of the fuzz targets" on_new_files '^fuzz/.*\.rs$' "" run_fuzz_clippy
}
