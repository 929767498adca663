// An application without any instrumentation code: shop.js PORT [URL]. It passes each order on to URL.
const http = require("http");
const [port, url] = process.argv.slice(2);

const server = http.createServer((request, response) => {
  const number = request.url.split("/order/")[1];
  const finish = () => response.writeHead(number % 10 === 0 ? 500 : 200).end("done");
  if (number && url) http.get(url + request.url, (passed) => passed.resume().on("end", finish));
  else finish();
});
server.listen(port, "127.0.0.1");
process.on("SIGTERM", () => server.close());
