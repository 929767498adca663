// A provider or a consumer from Apache's dubbo-js: dubbo.js provider|consumer PORT. The consumer makes its
// calls concurrently on one connection, and prints the method and outcome of each. It then makes one more for
// each line of its input.

const net = require("node:net");
const [role, port] = process.argv.slice(2);
const dubboInterface = "com.example.shop.CartService";

function provider() {
  const { DubboService } = require("apache-dubbo-service");
  // The library would listen on a random port of all interfaces.
  const { listen } = net.Server.prototype;
  net.Server.prototype.listen = function (_, ready) {
    return listen.call(this, Number(port), "127.0.0.1", ready);
  };
  require("apache-dubbo-service/lib/port").randomPort = async () => port;
  const methods = {
    // Responses overtake each other.
    add: (value) => new Promise((resolve) => setTimeout(resolve, Math.random() * 20, value)),
    remove: () => Promise.reject(new Error("the cart is empty")),
  };
  const registry = { ready: async () => {}, registerServices: async () => {} };
  new DubboService({ registry, services: { cart: { dubboInterface, methods } } });
}

async function consumer() {
  const { DubboDirectlyInvoker, java } = require("apache-dubbo-consumer");
  const options = { dubboHost: `shop.test:${port}`, dubboVersion: "2.0.2", dubboInvokeTimeout: 15_000 };
  const encode = (value) => [java.String(value)];
  const methods = { add: encode, remove: encode, missing: encode };
  const cart = DubboDirectlyInvoker.from(options).proxyService({ dubboInterface, methods });
  const call = async (method, value) => console.log("call", method, (await cart[method](value)).err ? 1 : 0);
  for (let round = 0; round < 30; round++) {
    const value = "x".repeat(round % 3 === 1 ? 100_000 : 20);
    await Promise.all(["add", "add", "remove", "missing"].map((method) => call(method, value)));
  }
  console.log("call done");
  process.stdin.on("data", () => call("add", "x")).on("end", process.exit);
}

({ provider, consumer })[role]();
