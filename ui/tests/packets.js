/** Generates the packets of requests, as the capture that `metaflow-agent follow` reads. */

const [FIN, SYN, PSH, ACK] = [0x01, 0x02, 0x08, 0x10];
const [CLIENT, SERVER] = [0, 1];
/** The time between a segment and its acknowledgment. */
const STEP_MS = 1;

/** Joins texts, lists of bytes and buffers. */
const bytes = (...parts) => Buffer.concat(parts.map((part) => Buffer.from(part)));
const u16 = (value) => [(value >> 8) & 0xff, value & 0xff];
const u32 = (value) => [...u16(value >> 16), ...u16(value)];
const littleEndian = (...values) => bytes(...values.map((value) => u32(value).reverse()));
export const octets = (ip) => ip.split(".").map(Number);

/** Each protocol's port, and its request and response for a subject, such as a path or a topic. */
export const PROTOCOLS = {
  http: {
    port: 8080,
    messages: (path, _, isFailed) => [
      `GET ${path} HTTP/1.1\r\nHost: store\r\n\r\n`,
      `HTTP/1.1 ${isFailed ? "500 Internal Server Error" : "200 OK"}\r\nContent-Length: 0\r\n\r\n`,
    ],
  },
  postgresql: {
    port: 5432,
    messages(table, id, isFailed) {
      const message = (kind, text) => bytes(kind, u32(text.length + 4), text);
      const result = isFailed ? message("E", "SERROR\0CXX000\0Mfailed\0\0") : message("C", "SELECT 1\0");
      return [message("Q", `SELECT * FROM ${table} WHERE id = ${id}\0`), bytes(result, message("Z", "I"))];
    },
  },
  redis: {
    port: 6379,
    messages(prefix, id, isFailed) {
      const key = `${prefix}:${id}`;
      return [`*2\r\n$3\r\nGET\r\n$${key.length}\r\n${key}\r\n`, isFailed ? "-LOADING wait\r\n" : ":1\r\n"];
    },
  },
  kafka: {
    port: 9092,
    /** `Produce` in version 3, to one partition and without records. */
    messages(topic, id, isFailed) {
      // The client ID, no transaction, one acknowledgment, and a timeout.
      const options = bytes(u16(4), "shop", u16(-1), u16(1), u32(30_000));
      const partition = bytes(u32(1), u16(topic.length), topic, u32(1), u32(0));
      const request = bytes(u16(0), u16(3), u32(id), options, partition, u32(0));
      const response = bytes(u32(id), partition, u16(isFailed ? 56 : 0), Buffer.alloc(20));
      return [request, response].map((body) => bytes(u32(body.length), body));
    },
  },
  dns: {
    port: 53,
    /** The lookup of an address over TCP. */
    messages(name, id, isFailed) {
      const labels = name.split(".").map((label) => bytes([label.length], label));
      const message = (flags) =>
        bytes(u16(id), u16(flags), u16(1), Buffer.alloc(6), ...labels, [0, 0, 1, 0, 1]);
      return [message(0x0100), message(isFailed ? 0x8182 : 0x8180)].map((body) =>
        bytes(u16(body.length), body),
      );
    },
  },
};

/** One TCP connection with these requests, which must not overlap. `isResent` retransmits a request. */
export function connection([clientIp, clientPort], serverIp, { port, messages }, requests) {
  const [ips, ports, sequences] = [[clientIp, serverIp].map(octets), [clientPort, port], [1_000, 2_000]];
  const packets = [];
  function send(ms, from, flags, text = "") {
    const [to, payload] = [1 - from, bytes(text)];
    // Agents verify no checksums.
    const frame = bytes(
      bytes(Buffer.alloc(12), u16(0x0800)),
      bytes([0x45, 0], u16(40 + payload.length), [0, 0, 0x40, 0, 64, 6, 0, 0], ips[from], ips[to]),
      bytes(u16(ports[from]), u16(ports[to]), u32(sequences[from]), u32(flags & ACK ? sequences[to] : 0)),
      bytes([0x50, flags, 0xfa, 0, 0, 0, 0, 0], payload),
    );
    sequences[from] += payload.length + (flags & (SYN | FIN) ? 1 : 0);
    packets.push({ ms, frame });
  }
  const handshake = (ms, flag, first) => {
    send(ms, CLIENT, flag | first);
    send(ms + STEP_MS, SERVER, flag | ACK);
    send(ms + 2 * STEP_MS, CLIENT, ACK);
  };

  handshake(requests[0].at - 3 * STEP_MS, SYN, 0);
  requests.forEach(({ at, ms, subject, isFailed, isResent }, n) => {
    const [request, response] = messages(subject, n + 1, isFailed);
    send(at, CLIENT, PSH | ACK, request);
    if (isResent) packets.push({ ...packets.at(-1), ms: at + ms - STEP_MS });
    send(at + ms, SERVER, PSH | ACK, response);
    send(at + ms + STEP_MS, CLIENT, ACK);
  });
  handshake(packets.at(-1).ms + STEP_MS, FIN, ACK);
  return packets;
}

/** A pcap file: microseconds, version 2.4, frames of up to 64 KiB, and Ethernet. */
export function capture(packets) {
  const record = ({ ms, frame }) =>
    bytes(littleEndian(Math.floor(ms / 1_000), (ms % 1_000) * 1_000, frame.length, frame.length), frame);
  const header = littleEndian(0xa1b2c3d4, 0x40002, 0, 0, 65_535, 1);
  return Buffer.concat([header, ...packets.toSorted((a, b) => a.ms - b.ms).map(record)]);
}
