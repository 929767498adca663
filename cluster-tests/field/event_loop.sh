# shellcheck shell=bash
# Concurrent requests in one event loop are never linked to the wrong parent.

traffic() {
    serve 28020
    cat >loop.js <<'END'
const http = require("http");
const target = { host: "shop.test", port: 28020, agent: new http.Agent({ keepAlive: true }) };
const pause = () => new Promise((done) => setTimeout(done, Math.random() * 40));
const get = (path) =>
  new Promise((done) => http.get({ ...target, path }, (answer) => answer.resume().on("end", done)));
http.createServer(async (request, response) => {
  await pause();
  await get("/wait=.02/" + request.url.split("/").pop());
  await pause();
  response.end("done");
}).listen(28021, "127.0.0.1");
END
    background node loop.js
    wait_for_port 28021
    # With two clients, the program often responds in the order of its reads by chance.
    seq 70 | xargs -P2 -I{} curl -s -o /dev/null shop.test:28021/work/{}
    seq 71 120 | xargs -P20 -I{} curl -s -o /dev/null shop.test:28021/work/{}
}

actual() { links 28020 120 | grep wrong; }

expected() { :; }
