# shellcheck shell=bash
# A name that eventually resolves is not an error, however many search domains were tried first.

traffic() {
    background dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file --port=53 \
        --listen-address=127.0.0.77 --bind-interfaces --no-resolv --no-hosts --local=// \
        --address=/cart.shop.example/127.0.0.1
    printf 'nameserver 127.0.0.77\nsearch first.local second.local\noptions ndots:5\n' >resolv.conf
    unshare --mount bash -c 'mount --bind resolv.conf /etc/resolv.conf && exec python3 -' <<'END'
import socket
import time

time.sleep(1)
for _ in range(50):
    socket.getaddrinfo("Cart.shop.example", 80, socket.AF_INET)
try:
    socket.getaddrinfo("nowhere.shop.example", 80, socket.AF_INET)
except socket.gaierror:
    pass
END
}

actual() {
    query "SELECT Sum(error) FROM application WHERE ip = '127.0.0.77' AND endpoint ILIKE 'cart%'"
    # A name that never resolves may count as one error, or as one per search domain.
    query "SELECT Sum(error) FROM application WHERE ip = '127.0.0.77' AND endpoint LIKE 'nowhere%'" |
        awk '{ print ($1 > 0) ? "missing" : "found" }'
}

expected() { printf '0\nmissing\n'; }
