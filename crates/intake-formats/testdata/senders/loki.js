// winston-loki, which sends protobuf: loki.js ADDRESS.
const LokiTransport = require("winston-loki");
const labels = { job: "web", city: "Zürich" };
const host = `http://${process.argv[2]}`;
const transport = new LokiTransport({ host, labels, json: false, batching: false });
require("winston").createLogger({ transports: [transport] }).warn("slow page");
