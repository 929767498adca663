# shellcheck shell=bash
# Calls of concurrent asyncio tasks are linked to their requests, with common servers and both event loops.

prepare() { prepare_gateway; }

SETUPS=({uvicorn,aiohttp,streams}","{asyncio,uvloop})

traffic() {
    local at
    for at in "${!SETUPS[@]}"; do
        serve $((28210 + at))
        gateway "${SETUPS[at]%,*}" "${SETUPS[at]#*,}" $((28220 + at)) "" "" \
            "http://shop.test:$((28210 + at))/wait=.02"
    done
    for at in "${!SETUPS[@]}"; do
        wait_for_port $((28220 + at))
        python3 "$FIELD/users.py" "http://shop.test:$((28220 + at))" 50 10
    done
}

actual() {
    local at
    for at in "${!SETUPS[@]}"; do echo "${SETUPS[at]}: $(mostly_linked $((28210 + at)))"; done
}

expected() { printf '%s: linked\n' "${SETUPS[@]}"; }
