# shellcheck shell=bash
# A streamed response is timed to its first and last byte, and is an error if it breaks off, also inside TLS.

traffic() {
    openssl req -x509 -newkey ed25519 -nodes -subj /CN=chat -keyout chat.key -out chat.crt
    cat >chat.js <<'END'
const { readFileSync } = require("fs");
const identity = { key: readFileSync("chat.key"), cert: readFileSync("chat.crt") };
require("https").createServer(identity, (from, to) => {
  to.writeHead(200, { "Content-Type": "text/event-stream" }).flushHeaders();
  setTimeout(() => to.write("data: a\n\n"), 1000);
  setTimeout(() => (from.url === "/broken" ? to.destroy() : to.end("data: b\n\n")), 3000);
}).listen(28435, "127.0.0.1");
END
    background "$NODE_BIN/node" chat.js
    wait_for_port 28435
    wait_for_tls_probes 28435
    printf '%s\n' https://shop.test:28435/{whole,broken}{,,} |
        xargs -P6 -n1 curl -sk -d x -H 'Accept: text/event-stream' || true
}

actual() {
    local table
    for table in application application_map; do
        query "SELECT endpoint, Sum(request), Sum(server_error), round(Avg(rrt) / 1e6), round(Avg(ttlb) / 1e6)
            FROM $table WHERE server_port = 28435 AND endpoint != '/first' GROUP BY 1 ORDER BY 1"
    done
}

expected() { printf '/broken,3,3,1,1\n/whole,3,0,1,3\n%.0s' 1 2; }
