// Pretends to charge a card: payments PORT.
const http = require("node:http");
const { json } = require("node:stream/consumers");
const { setTimeout } = require("node:timers/promises");

async function handle(request, response) {
  const { customer, amount } = await json(request).catch(() => ({}));
  await setTimeout(15 + Math.random() * 10);
  console.log(`${new Date().toISOString()} INFO charged ${amount} to customer ${customer}`);
  response.end("{}");
}

http.createServer(handle).listen(Number(process.argv[2]), "127.0.0.1");
