# shellcheck shell=bash
# Two programs that are both named app.py are separate services.

traffic() {
    local name port
    for name in shop:28018 billing:28019; do
        port=${name#*:} name=${name%:*}
        mkdir -p "$name"
        cp "$FIELD/server.py" "$name/app.py"
        background python3 "$DEMO/$name/app.py" "$port"
        wait_for_port "$port"
        curl -s -o /dev/null "shop.test:$port/[1-20]"
    done
}

actual() {
    query "SELECT auto_service, Sum(request) FROM application WHERE server_port IN (28018, 28019)
        GROUP BY auto_service ORDER BY auto_service"
}

expected() { printf '%s/app.py,20\n' billing shop; }
