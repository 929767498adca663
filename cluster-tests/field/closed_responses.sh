# shellcheck shell=bash
# A response that ends by closing the connection counts once, for the service and for the edge.

traffic() {
    python3 - <<'END' &
import socket

with socket.create_server(("127.0.0.1", 28071)) as server:
    for _ in range(20):
        with server.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.0 404 Not Found\r\nConnection: close\r\n\r\nmissing")
END
    curl -s -o /dev/null --retry 10 --retry-connrefused 'shop.test:28071/[1-20]'
    wait
}

actual() {
    query "SELECT Sum(request), Sum(error) FROM application WHERE server_port = 28071"
    query "SELECT Sum(request), Sum(error) FROM requests WHERE server_port = 28071 AND ip_0 = '127.0.0.1'"
}

expected() { printf '20,20\n20,20\n'; }
