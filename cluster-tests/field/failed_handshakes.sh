# shellcheck shell=bash
# TLS handshakes that fail on an untrusted certificate count as server errors, with the reason.

traffic() {
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -keyout own.key -out own.crt 2>/dev/null
    background openssl s_server -accept 127.0.0.1:28060 -www -cert own.crt -key own.key
    wait_for_port 28060
    for number in $(seq 10); do
        curl -s "https://localhost:28060/$number" || true
        curl -sk -o /dev/null "https://localhost:28060/$number"
    done
}

actual() {
    query "SELECT request_domain, Enum(response_status), response_exception, Count(row) FROM requests
        WHERE server_port = 28060 AND Enum(l7_protocol) = 'TLS'
        GROUP BY request_domain, response_status, response_exception"
}

expected() { echo 'localhost,server error,the client aborted the handshake: unknown CA,10'; }
