# shellcheck shell=bash
# Requests with uncommon HTTP methods are counted.

traffic() {
    serve 28014
    local method
    for method in GET PURGE LIST SUBSCRIBE PROPFIND M-SEARCH; do
        curl -s -o /dev/null -X "$method" "shop.test:28014/[1-10]"
    done
}

actual() {
    query "SELECT request_type, Count(row) FROM requests WHERE server_port = 28014
        AND Enum(response_status) = 'normal' GROUP BY request_type ORDER BY request_type"
}

expected() { printf '%s,10\n' GET LIST M-SEARCH PROPFIND PURGE SUBSCRIBE; }
