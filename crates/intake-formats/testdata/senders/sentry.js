// Sentry's Node.js SDK, set to send transactions as its earlier versions do: sentry.js ADDRESS.
const Sentry = require("@sentry/node");
const dsn = `http://key@${process.argv[2]}/1`;
Sentry.init({
  dsn,
  release: "web@3",
  serverName: "web-2",
  tracesSampleRate: 1,
  traceLifecycle: "static",
  defaultIntegrations: false,
});
Error.stackTraceLimit = 1;
Sentry.startSpan({ name: "GET /", op: "http.server" }, (root) => {
  Sentry.startSpan({ name: "GET /cart", op: "http.client" }, (span) => Sentry.setHttpStatus(span, 503));
  Sentry.captureException(new TypeError("no cart"));
});
Sentry.close(60000);
