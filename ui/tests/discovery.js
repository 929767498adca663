/**
 * Reports pods to a node, as the agent that watches a Kubernetes cluster does. Agents that follow a capture
 * run no discovery. The messages are those of crates/wire/proto/metaflow.proto.
 */

import { connect } from "node:http2";

import { octets } from "./packets.js";
import { waitFor } from "./support.js";

const PROVIDER = "kubernetes/test";
const KINDS = { region: 1, zone: 2, cluster: 7, node: 8, namespace: 9, workload: 10, pod: 11, service: 12 };

const varint = (value) => (value < 128 ? [value] : [(value % 128) + 128, ...varint(Math.floor(value / 128))]);

/** Encodes an object whose keys are field numbers. A list is a repeated field. */
function encode(message) {
  const field = (number, value) => {
    if (typeof value === "number") return Buffer.from([...varint(number * 8), ...varint(value)]);
    const content = typeof value === "string" || Buffer.isBuffer(value) ? Buffer.from(value) : encode(value);
    return Buffer.concat([Buffer.from([...varint(number * 8 + 2), ...varint(content.length)]), content]);
  };
  const fields = Object.entries(message).flatMap(([number, all]) =>
    [all].flat().map((one) => field(number, one)),
  );
  return Buffer.concat(fields);
}

/** The pods and all that encloses them. Names serve as keys. */
function resourcesOf(pods, since) {
  const all = new Map();
  const add = (kind, name, parents, more) => {
    const key = { 1: KINDS[kind], 2: name };
    all.set(`${kind}/${name}`, { 1: key, 2: name, 4: parents, 7: since, ...more });
    return key;
  };
  for (const { name, ip, workload, namespace, host } of pods) {
    const cluster = add("cluster", "main", []);
    const owners = [cluster, add("namespace", namespace, [cluster])];
    const parents = [
      ...owners,
      ...["workload", "service"].map((kind) => add(kind, workload, owners, { 3: namespace })),
      add("node", host.name, [cluster]),
      ...["region", "zone"].map((kind) => ({ 1: KINDS[kind], 2: host[kind] })),
    ];
    add("pod", name, parents, { 3: namespace, 6: { 1: Buffer.from(octets(ip)) } });
  }
  return [...all.values()];
}

/** Returns when the node knows the pods, which have existed since a Unix time. */
export async function reportPods(node, pods, since) {
  const session = connect(`http://127.0.0.1:${node.grpc}`);
  const stream = session.request({
    ":method": "POST",
    ":path": "/metaflow.v1.AgentService/Sync",
    "content-type": "application/grpc",
    te: "trailers",
  });
  const write = (message) => {
    const [header, body] = [Buffer.alloc(5), encode(message)];
    header.writeUInt32BE(body.length, 1);
    stream.write(Buffer.concat([header, body]));
  };
  const resources = resourcesOf(pods, since);
  const known = `metaflow_resources{source="${PROVIDER}"} ${resources.length}.0`;
  try {
    stream.resume();
    write({ 1: { 1: 1, 3: "control-plane", 4: "control-plane", 14: PROVIDER, 18: Buffer.alloc(32, 1) } });
    write({ 4: { 1: PROVIDER, 2: resources, 4: 1, 5: 1 } });
    await waitFor(async () => (await (await fetch(`${node.url}/metrics`)).text()).includes(known));
  } finally {
    session.destroy();
  }
}
