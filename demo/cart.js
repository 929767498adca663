// Keeps each customer's cart in Redis: cart PORT.
const fs = require("node:fs");
const http = require("node:http");
const net = require("node:net");
const readline = require("node:readline");

const connection = net.connect(Number(process.env.REDIS_PORT), "redis.shop.test").setNoDelay();
const waiting = [];
const leaked = [];

// Each reply ends with the line that has its value; `$N` only announces that line.
readline.createInterface({ input: connection, crlfDelay: Infinity }).on("line", (line) => {
  if (!/^\$\d/.test(line)) waiting.shift()(line === "$-1" ? null : line);
});

function redis(...words) {
  connection.write(`*${words.length}\r\n${words.map((word) => `$${word.length}\r\n${word}\r\n`).join("")}`);
  return new Promise((resolve) => waiting.push(resolve));
}

async function handle(request, response) {
  const { pathname, searchParams } = new URL(request.url, "http://cart");
  const key = `cart:${pathname.split("/").pop()}`;
  if (fs.readFileSync("incident", "utf8") === "oom") leaked.push(Buffer.alloc(4 << 20, 1));
  if (request.method === "PUT") {
    await redis("SETEX", key, "600", searchParams.get("product") ?? "1");
    console.log(`${new Date().toISOString()} INFO updated ${key}`);
  }
  response.end(JSON.stringify({ product: Number((await redis("GET", key)) ?? 1 + (Date.now() % 50)) }));
}

http.createServer(handle).listen(Number(process.argv[2]), "127.0.0.1");
