# shellcheck shell=bash
# Health probes and scrapes are classified in the request log, and do not hide that a service fails.

traffic() {
    serve 28461
    curl -s -o /dev/null -A kube-probe/1.34 'shop.test:28461/?[1-20]'
    curl -s -o /dev/null 'shop.test:28461/healthz?[1-5]'
    curl -s -o /dev/null -A Prometheus/3.5.0 'shop.test:28461/metrics?[1-8]'
    curl -s -o /dev/null 'shop.test:28461/status=500?[1-10]'
}

actual() {
    query "SELECT Sum(request), Sum(error) FROM application WHERE server_port = 28461"
    query "SELECT Enum(request_class), Sum(request) FROM requests WHERE server_port = 28461
        GROUP BY 1" | sort
    query "SELECT Sum(request) FROM requests WHERE server_port = 28461 AND request_class = 'scrape'"
}

expected() { printf '%s\n' 10,10 probe,25 regular,10 scrape,8 8; }
