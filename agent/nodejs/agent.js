// MetaFlow's Node.js agent. It follows each HTTP/1 request through callbacks, timers and promises, and names
// it to the eBPF programs when a call is written. It also lists compiled functions for profiles.
//
// `./dev nodejs` combines this file and probes.c into bundle.js.
"use strict";

const { AsyncLocalStorage } = require("async_hooks");
const [channels, dns, fs, http, https, net] =
  ["diagnostics_channel", "dns", "fs", "http", "https", "net"].map((name) => require(name));

// In Base64, by architecture.
const LIBRARIES = {};
// In place of a file descriptor.
const NONE = -1;
const IS_LOADED = Symbol.for("metaflow.loaded");

// The response to the request that the running code works for.
const current = new AsyncLocalStorage();
// The same for outgoing requests, which may wait for a connection until another request's code frees one.
const owners = new WeakMap();
let pending = 0;

function loadLibrary() {
  const directory = fs.mkdtempSync("/tmp/.metaflow-");
  try {
    const [module, path] = [{ exports: {} }, `${directory}/libmetaflow-nodejs.so`];
    fs.writeFileSync(path, Buffer.from(LIBRARIES[process.arch], "base64"));
    process.dlopen(module, path);
    return module.exports;
  } finally {
    fs.rmSync(directory, { recursive: true });
  }
}

// A proxy keeps the function's properties, such as those that `util.promisify` looks for.
function wrap(object, name, apply) {
  object[name] = new Proxy(object[name], { apply });
}

// Calls `hook` with the method's receiver and arguments first. An error in it must not reach the application.
function before(object, name, hook) {
  wrap(object, name, (method, self, values) => {
    try {
      hook(self, values);
    } catch {}
    return Reflect.apply(method, self, values);
  });
}

function descriptor(socket) {
  return socket?._handle?.fd ?? NONE;
}

// After the response, the socket may already have another request.
function servedDescriptor(response) {
  return response && !response.writableEnded ? descriptor(response.socket) : NONE;
}

function followRequests() {
  const onClose = () => pending--;
  for (const { prototype } of [http.Server, https.Server]) {
    wrap(prototype, "emit", (emit, server, values) => {
      const [event, request, response] = values;
      if (event !== "request" || !(response instanceof http.ServerResponse)) {
        return Reflect.apply(emit, server, values);
      }
      pending++;
      response.once("close", onClose);
      if (request instanceof http.IncomingMessage) owners.set(request, response);
      return current.run(response, Reflect.apply, emit, server, values);
    });
  }
  // The events of a request's body would otherwise run in the context of its connection.
  wrap(http.IncomingMessage.prototype, "emit", (emit, request, values) => {
    const response = owners.get(request);
    if (!response) return Reflect.apply(emit, request, values);
    return current.run(response, Reflect.apply, emit, request, values);
  });
  // A pooled connection's data would otherwise be attributed to the request that opened it.
  wrap(net.Socket.prototype, "push", (push, socket, values) => {
    return current.run(undefined, Reflect.apply, push, socket, values);
  });
}

function declareCalls(library) {
  // The owner of a socket's next write, where `fetch` has stated it.
  const next = new WeakMap();
  const own = (request) => owners.set(request, current.getStore());
  before(http.Agent.prototype, "addRequest", (_, [request]) => own(request));
  channels.subscribe("undici:request:create", ({ request }) => own(request));
  channels.subscribe("undici:client:sendHeaders", ({ request, socket }) => next.set(socket, request));
  before(net.Socket.prototype, "_writeGeneric", (socket) => {
    // The method is called again once the socket has connected.
    if (socket.server || socket.connecting || socket._isStdio) return;
    const call = next.get(socket) ?? socket._httpMessage;
    next.delete(socket);
    // While no request is pending, the process may be serving another protocol, which is left to inference.
    if (pending === 0 || descriptor(socket) < 0) return;
    const response = owners.has(call) ? owners.get(call) : current.getStore();
    library.call(servedDescriptor(response), descriptor(socket));
  });
  for (const resolver of [dns, dns.promises]) {
    before(resolver, "lookup", (_, [name]) => {
      if (pending > 0 && name && !net.isIP(name)) library.call(servedDescriptor(current.getStore()), NONE);
    });
  }
}

function listFunctions(library) {
  if (/--perf[-_]basic[-_]prof/.test(`${process.execArgv} ${process.env.NODE_OPTIONS}`)) return;
  const path = `/tmp/perf-${process.pid}.map`;
  const remove = () => {
    try {
      fs.unlinkSync(path);
    } catch {}
  };
  // An earlier process with this PID may have left the file.
  remove();
  library.list(fs.openSync(path, "ax", 0o600));
  process.once("exit", remove);
}

// Worker threads inherit `--require`, but the library serves one thread.
if (require("worker_threads").isMainThread && !process[IS_LOADED]) {
  try {
    const library = loadLibrary();
    Object.defineProperty(process, IS_LOADED, { value: true });
    followRequests();
    declareCalls(library);
    listFunctions(library);
  } catch (error) {
    process.emitWarning(`MetaFlow's Node.js agent failed to start: ${error.message}`);
  }
}
