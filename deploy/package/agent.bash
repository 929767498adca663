# shellcheck shell=bash
# Completes the subcommands and options that `metaflow-agent --help` lists, and file names otherwise.
_metaflow_agent() {
    local word words subcommand=()
    words=$("$1" --help | sed -n 's/^  \([a-z][a-z-]*\) .*/\1/p')
    for word in "${COMP_WORDS[@]:1:COMP_CWORD-1}"; do
        if grep -qxF -e "$word" <<<"$words"; then subcommand=("$word") words=""; fi
    done
    if [[ $2 == -* ]]; then
        words=$("$1" "${subcommand[@]}" --help 2>/dev/null | sed -n 's/^ *\(-., \)\?\(--[a-z-]*\).*/\2/p')
    elif [[ $3 == -* ]]; then
        words=""
    fi
    mapfile -t COMPREPLY < <(compgen -W "$words" -- "$2")
}
complete -o default -F _metaflow_agent metaflow-agent
