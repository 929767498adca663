// Sends the orders 1 to 50 with a client library: send.js loki|sentry SERVICE.
const [library, service] = process.argv.slice(2);
const url = process.env.NODE_URL;
const orders = Array.from({ length: 50 }, (_, at) => `order ${at + 1}`);

async function loki() {
  const LokiTransport = require("winston-loki");
  const winston = require("winston");
  const format = winston.format.printf((it) => it.message);
  const transport = new LokiTransport({ host: url, labels: { app: service }, json: false, format });
  const logger = winston.createLogger({ transports: [transport] });
  orders.forEach((order) => logger.warn(order));
  await new Promise(setImmediate);
  await transport.flush();
  logger.close();
}

async function sentry() {
  const Sentry = require("@sentry/node");
  Sentry.init({ dsn: `${url.replace("//", "//any@")}/1`, release: `${service}@1`, tracesSampleRate: 1 });
  for (const order of orders) {
    Sentry.startSpan({ name: "GET /order", op: "http.server" }, () => Sentry.captureException(Error(order)));
    // The SDK drops events when its queue is full.
    if (order.endsWith("0")) await Sentry.flush(60_000);
  }
}

({ loki, sentry })[library]();
