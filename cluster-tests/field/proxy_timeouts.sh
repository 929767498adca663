# shellcheck shell=bash
# A request that a proxy gave up on counts once, as a failure for the proxy, and does not stay pending.

traffic() {
    serve 28401
    serve 28402
    serve 28403
    local frozen=$!
    openssl req -x509 -newkey ed25519 -nodes -subj /CN=tax -keyout tax.key -out tax.crt
    cat >tax.go <<'END'
package main

import "net/http"

func main() { panic(http.ListenAndServeTLS("127.0.0.1:28404", "tax.crt", "tax.key", http.NotFoundHandler())) }
END
    go build tax.go && background ./tax
    mkdir timeouts
    cat >timeouts/nginx.conf <<END
daemon off; user root; pid pid; events {}
http {
    access_log off; $(printf '%s_temp_path tmp; ' client_body proxy fastcgi scgi uwsgi)
    server { listen 127.0.0.1:28411; location / { proxy_pass http://shop.test:28401; proxy_read_timeout 1; } }
}
END
    printf '%s\n' defaults 'mode http' 'timeout '{connect\ 9s,client\ 9s,server\ 1s} \
        'listen slow' 'bind 127.0.0.1:28412' 'server it shop.test:28402' \
        'listen frozen' 'bind 127.0.0.1:28413' 'server it shop.test:28403' >timeouts/haproxy.cfg
    background nginx -p "$PWD/timeouts" -c nginx.conf -e stderr
    background haproxy -db -f timeouts/haproxy.cfg
    wait_for_port 28404 28411 28412
    wait_for_tls_probes 28404

    # The servers respond just after the proxies have left or long after, at once or with a late body.
    printf '%s\n' shop.test:{28411,28412}/wait={1.5,4}/body={0,.1}/{1..5} |
        xargs -P40 -n1 curl -s -o /dev/null
    kill -STOP "$frozen"
    printf '%s\n' shop.test:28413/{1..20} | xargs -P20 -n1 curl -s -o /dev/null
    sleep 2
    kill -CONT "$frozen"
    # Go reuses the memory of closed connections.
    curl -sk --http1.1 -H 'Connection: close' -o /dev/null 'https://shop.test:28404/tax/[1-400]'
    # Sleep past the first minute boundary at which any of them could be pending.
    sleep $((18 + (110 - $(date +%s) % 60) % 60))
}

actual() {
    query "SELECT server_port, Sum(request), ifNull(Max(pending), 0) FROM application
        WHERE server_port BETWEEN 28401 AND 28404 AND endpoint != '/first' GROUP BY 1 ORDER BY 1"
    query "SELECT Sum(request), Sum(timeout) FROM application_map WHERE server_port BETWEEN 28401 AND 28403"
}

expected() { printf '%s\n' {28401,28402,28403},20,0 28404,400,0 60,60; }
