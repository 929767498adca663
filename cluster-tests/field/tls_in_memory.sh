# shellcheck shell=bash
# Concurrent HTTPS requests to and from asyncio and Node.js belong to the right connection.

prepare() { prepare_gateway; }

traffic() {
    local port keys=(memory.crt memory.key) urls=()
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost \
        -out "${keys[0]}" -keyout "${keys[1]}"
    for port in 28201 28202; do
        background python3 "$FIELD/server.py" "$port" "${keys[@]}"
        urls+=("https://shop.test:$port/to$port/wait=.02/status=${port#28}")
    done
    cat >fan.js <<'END'
const [cert, key] = process.argv.slice(2, 4).map((name) => require("fs").readFileSync(name));
require("https").createServer({ cert, key }, async (request, response) => {
  const get = (url) => fetch(url + "/" + request.url.split("/").pop()).then((answer) => answer.text());
  await Promise.all(process.argv.slice(4).map(get));
  response.end("ok");
}).listen(28203, "127.0.0.1");
END
    background env NODE_TLS_REJECT_UNAUTHORIZED=0 node fan.js "${keys[@]}" "${urls[@]}"
    gateway uvicorn asyncio 28204 "${keys[@]}" "${urls[@]}"
    gateway aiohttp uvloop 28205 "${keys[@]}" "${urls[@]}"
    wait_for_port 28201 28202 28203 28204 28205
    for port in 28203 28204 28205; do
        until_true 60 "probes in the server" has_tls_probes "$port"
        python3 "$FIELD/users.py" "https://shop.test:$port" 100 10
    done
}

has_tls_probes() {
    curl -sk --http1.1 -o /dev/null "https://shop.test:$1/work/0"
    [[ "$(query "SELECT Count(row) FROM l7_flow_log WHERE server_port = $1 AND response_code = 200
        AND Enum(observation_point) = 's-p'")" == [1-9]* ]]
}

actual() {
    local rows="FROM l7_flow_log WHERE request_resource NOT LIKE '*/0' AND server_port BETWEEN 28201 AND 28205
        AND Enum(observation_point) IN ('c-p', 's-p') AND Enum(l7_protocol) != 'TLS'"
    query "SELECT server_port, extract(request_resource, '^/(\\w+)'), response_code, Enum(observation_point),
        Count(row) $rows GROUP BY 1, 2, 3, 4" | LC_ALL=C sort
    # Traces need both sides of a request to have the same sequence number.
    query "SELECT server_port, client_port, req_tcp_seq $rows" | sort | uniq -u | sed 's/^/unmatched: /'
}

expected() {
    printf '28201,to28201,201,%s,300\n' c-p s-p
    printf '28202,to28202,202,%s,300\n' c-p s-p
    printf '%s,100\n' 2820{3,4,5},work,200,{c,s}-p
}
