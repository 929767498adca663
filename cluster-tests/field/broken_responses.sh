# shellcheck shell=bash
# A response truncated by the server is an error; one that the client stops reading is not.

traffic() {
    serve 28034
    openssl req -x509 -newkey ed25519 -nodes -subj /CN=broken -keyout broken.key -out broken.crt
    background python3 "$FIELD/server.py" 28436 broken.crt broken.key
    wait_for_tls_probes 28436
    curl -sk -o /dev/null 'https://shop.test:28436/broken/size={100,5000,3000000}/sent=0.{0,5,9}' || true
    python3 - <<'END'
import socket, ssl, time
for size in 200, 5000, 50000:
    with ssl._create_unverified_context().wrap_socket(socket.create_connection(("shop.test", 28436))) as it:
        it.sendall(b"GET /unread/size=%d HTTP/1.1\r\nConnection: close\r\n\r\n" % size)
        it.recv(200)
        time.sleep(0.5)
END
    curl -s -o /dev/null 'shop.test:28034/broken/size={100,5000,3000000}/sent=0.{0,5,9}' || true
    curl -s -o /dev/null --max-filesize 10 'shop.test:28034/unread/size={100,5000,3000000}' || true
}

actual() {
    query "SELECT Sum(request), Sum(server_error), Sum(timeout) FROM application WHERE server_port = 28034"
    query "SELECT Sum(request), Sum(server_error), Sum(timeout) FROM application WHERE server_port = 28436
        AND endpoint != '/first'"
    query "SELECT Sum(request), Sum(error) FROM application_map WHERE server_port = 28436
        AND endpoint LIKE '/unread%'"
}

expected() { printf '%s\n' 12,9,0 12,9,0 3,0; }
