// A client and a server for record.py: peers.js NAME PORT. The calls of each round are concurrent.

const [name, port] = process.argv.slice(2);
const [SMALL, LARGE] = ["secret", "secret" + "x".repeat(100000)];
const traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

async function exercise(invoke) {
  const call = (method, payload) =>
    invoke(method, payload).then(
      () => console.log("call", method, "ok"),
      () => console.log("call", method, "error"),
    );
  await call("add", SMALL);
  await Promise.all([call("slow", SMALL), call("add", LARGE), call("missing", SMALL), call("add", SMALL)]);
}

async function sofarpc() {
  const { client, server } = require("sofa-rpc-node");
  const logger = { debug() {}, info() {}, warn() {}, error() {} };
  const interfaceName = "com.example.shop.CartService";
  const provider = new server.RpcServer({ logger, port: Number(port) });
  const slow = async (value) => new Promise((resolve) => setTimeout(resolve, 200, value));
  provider.addService({ interfaceName }, { add: async (value) => value.length, slow });
  await provider.start();
  const options = { interfaceName, serverHost: `127.0.0.1:${port}`, responseTimeout: 60000 };
  const consumer = new client.RpcClient({ logger }).createConsumer(options);
  await consumer.ready();
  await exercise((method, payload) => consumer.invoke(method, [payload]));
}

async function tars() {
  const { client, server } = require("@tars/rpc");
  const { TarsOutputStream } = require("@tars/stream");
  const encode = (text) => {
    const stream = new TarsOutputStream();
    stream.writeString(1, text);
    return stream.getBinBuffer();
  };
  function Cart() {}
  Cart.prototype.initialize = () => {};
  Cart.prototype.onDispatch = (current, method) => {
    if (method === "missing") return -3;
    setTimeout(() => current.doResponse(encode(SMALL)), method === "slow" ? 200 : 0);
    return 0;
  };
  const [servant, endpoint] = ["Shop.CartServer.CartObj", `tcp -h 127.0.0.1 -p ${port} -t 60000`];
  const adapter = { endpoint, servant, name: "adapter", handleImp: Cart };
  server.createServer().start(Object.assign(new server.BindAdapterOption(), adapter));
  const proxy = client.stringToProxy(function () {}, `${servant}@${endpoint}`)._worker;
  proxy.timeout = 60000;
  await exercise((method, text) => proxy.tars_invoke(method, encode(text), { context: { traceparent } }));
}

({ sofarpc, tars })[name]().then(() => process.exit(0));
