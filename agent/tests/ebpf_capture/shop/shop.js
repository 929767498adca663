// For each request /CASE/N, waits for a file and a timer, and makes the calls /CASE/N/a and /CASE/N/b.
const [fs, http, https, net] = ["fs", "http", "https", "net"].map((name) => require(name));
const { setTimeout: sleep } = require("timers/promises");

const keys = { cert: fs.readFileSync("server.crt"), key: fs.readFileSync("server.key") };
const twoConnections = new http.Agent({ keepAlive: true, maxSockets: 2 });
const pause = () => fs.promises.readFile("shop.js").then(() => sleep(Math.random() * 10));
const drain = (done) => (response) => response.resume().on("end", done);
const get = (client, url, options = {}) => new Promise((done) => client.get(url, options, drain(done)));
const read = async (url) => (await fetch(url)).text();

// Like a database driver's pool: a connection that was opened for one request serves others later.
const idle = [];
async function pooled(path) {
  const socket = idle.pop() ?? net.connect(7001, "127.0.0.1");
  socket.write(`GET ${path} HTTP/1.1\r\nHost: backend\r\n\r\n`);
  await new Promise((done) => {
    let text = "";
    socket.removeAllListeners("data").on("data", (data) => {
      const [head, body] = (text += data).split("\r\n\r\n");
      if (body?.length !== Number(/Length: (\d+)/.exec(head)?.[1])) return;
      if (!head.includes("close")) idle.push(socket);
      done();
    });
  });
}

const CALLS = {
  http: (path) => get(http, `http://127.0.0.1:7001${path}`),
  queue: (path) => get(http, `http://127.0.0.1:7001${path}`, { agent: twoConnections }),
  dns: (path) => get(http, `http://${path.split("/")[2]}.test:7001${path}`, { agent: false }),
  fetch: (path) => read(`http://127.0.0.1:7001${path}`),
  pool: pooled,
  https: (path) => get(https, `https://localhost:7002${path}`),
  handshake: (path) => get(https, `https://localhost:7002${path}`, { agent: false }),
  fetchtls: (path) => read(`https://localhost:7002${path}`),
};

async function handle(path, response) {
  const call = CALLS[path.split(/[/_]/)[1]];
  await pause().then(() => call(`${path}/a`));
  await pause().then(() => call(`${path}/b`));
  response.end();
}

// The work begins in a callback of the request's stream.
const listener = (request, response) => request.resume().on("end", () => handle(request.url, response));
// The name in `ps` is otherwise that of the main thread.
fs.writeFileSync("/proc/self/comm", process.argv0.slice(2));
if (process.argv.includes("trap")) process.on("SIGHUP", () => {}).on("SIGUSR1", () => process.exit(1));
http.createServer(listener).listen(7100, "127.0.0.1");
https.createServer(keys, listener).listen(7101, "127.0.0.1", () => console.log("ready"));
