// shop.js PORT BACKEND TLS_URL
const { readFile } = require("fs/promises");
const { setTimeout } = require("timers/promises");
const [port, backend, tlsUrl] = process.argv.slice(2);
process.env.NODE_TLS_REJECT_UNAUTHORIZED = "0";

function priceBasket() {
  for (let number = 0; number < 2e8; number++) globalThis.total = number % 7;
}

async function handle({ url }, response) {
  await readFile(__filename);
  await setTimeout(Math.random() * 20);
  if (url === "/burn") priceBasket();
  else await (await fetch(url === "/tls" ? tlsUrl : backend + url.split("/").pop())).text();
  response.end();
}

require("http").createServer(handle).listen(Number(port), "127.0.0.1");
