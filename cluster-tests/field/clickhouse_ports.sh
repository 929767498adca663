# shellcheck shell=bash
# Servers on ClickHouse's ports, 8123 and 9000, are observed like any others.

prepare() {
    [ "$(free_port 8123) $(free_port 9000)" = "8123 9000" ] || skip_case "port 8123 or 9000 is in use"
}

traffic() {
    serve 8123
    serve 9000
    curl -s -o /dev/null 'shop.test:{8123,9000}/[1-10]'
}

actual() {
    query "SELECT server_port, Sum(request) FROM application WHERE server_port IN (8123, 9000)
        GROUP BY 1 ORDER BY 1"
}

expected() { printf '%s\n' 8123,10 9000,10; }
