/** How to point an agent and each sender at a node. docs/receivers/ has the same examples. */

export interface Node {
  /** Its HTTP address, as the browser reaches it. */
  url: string;
  /** Its gRPC address. */
  grpc: string;
  needsToken: boolean;
}

export interface Sender {
  name: string;
  /** Its page in docs/. */
  manual: string;
  steps: { text: string; code: string }[];
}

export const isLoopback = (address: string) => /^(\w+:\/\/)?(127\.|\[::1\]|localhost\b)/.test(address);

function agent({ url, grpc, needsToken }: Node): Sender {
  const install = {
    text: "Install the package from the release on the host to observe, as root. For RPMs, use dnf.",
    code: "apt install ./metaflow-agent_*_amd64.deb",
  };
  const token = {
    text: "Create a token on a node, and copy the file to /etc/metaflow/ on that host, for root only.",
    code: "(umask 077 && metaflow ctl token create --name agents --scope agent > agent.token)",
  };
  const point = {
    text: [
      isLoopback(grpc) ? "This node accepts agents only from its own host; others need TLS first." : "",
      "Name the node in /etc/metaflow/agent.toml, with [tls] if it uses that.",
      "Then run systemctl restart metaflow-agent.",
    ].join(" "),
    code: `servers = ["${grpc}"]${needsToken ? '\ntoken_file = "/etc/metaflow/agent.token"' : ""}`,
  };
  const join = {
    text: "In a cluster from metaflow init, instead create a token on a node, and join on the host.",
    code: `metaflow ctl token create --name join --scope join-agent --expires-in 1h
metaflow-agent join ${grpc.replace(/:\d+$/, "")} --token TOKEN`,
  };
  const canJoin = !isLoopback(grpc) && url.startsWith("https:");
  const steps = [install, ...(needsToken ? [token] : []), point, ...(canJoin ? [join] : [])];
  return { name: "Agent", manual: "install.md", steps };
}

export function senders(node: Node): Sender[] {
  const { url, grpc, needsToken } = node;
  const secret = (line: string) => (needsToken ? `\n${line}` : "");
  const otlpToken = secret('export OTEL_EXPORTER_OTLP_HEADERS="authorization=Bearer%20TOKEN"');
  const curlToken = secret("  -H 'Authorization: Bearer TOKEN' \\");
  const token = {
    text: "Create a token on a node, and use it in place of TOKEN.",
    code: "metaflow ctl token create --name senders --scope ingest",
  };
  const sender = (name: string, page: string, text: string, code: string): Sender => ({
    name,
    manual: `receivers/${page}.md`,
    steps: [...(needsToken ? [token] : []), { text, code }],
  });
  return [
    agent(node),
    sender(
      "OpenTelemetry",
      "opentelemetry",
      `Set these for an SDK. A collector's otlphttp exporter takes the same URL, and gRPC goes to ${grpc}.`,
      `export OTEL_SERVICE_NAME=shop
export OTEL_EXPORTER_OTLP_ENDPOINT=${url}
export OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf${otlpToken}`,
    ),
    sender(
      "Prometheus",
      "prometheus",
      "Add this to prometheus.yml.",
      `remote_write:
  - url: ${url}/api/v1/write
    send_exemplars: true
    send_native_histograms: true${secret("    authorization: {credentials: TOKEN}")}`,
    ),
    sender(
      "Loki",
      "loki",
      "Give any Loki client this URL. To try it, send a line:",
      `curl ${url}/loki/api/v1/push -H 'Content-Type: application/json' \\${curlToken}
  -d '{"streams":[{"stream":{"service_name":"hello"},"values":[["'$(date +%s)000000000'","Hello"]]}]}'`,
    ),
    sender(
      "Telegraf",
      "influx",
      "Add this to telegraf.conf. Other InfluxDB clients take the same URL.",
      `[[outputs.influxdb_v2]]
urls = ["${url}"]
token = "${needsToken ? "TOKEN" : "any"}"
organization = "any"
bucket = "telegraf"`,
    ),
    sender(
      "Sentry",
      "sentry",
      "Set these for an SDK. The part of the release before @ names the service.",
      `export SENTRY_DSN=${url.replace("://", `://${needsToken ? "TOKEN" : "any"}@`)}/1
export SENTRY_RELEASE=shop@1.0`,
    ),
    sender(
      "SkyWalking",
      "skywalking",
      "Set these for a SkyWalking agent.",
      `export SW_AGENT_NAME=shop
export SW_AGENT_COLLECTOR_BACKEND_SERVICES=${grpc}${secret("export SW_AGENT_AUTHENTICATION=TOKEN")}`,
    ),
    {
      name: "Host logs",
      manual: "receivers/host.md",
      steps: [
        {
          text: "Add this to /etc/metaflow/agent.toml on a host with an agent, and restart the agent.",
          code: "[logs]\njournal = true\ncontainers = true",
        },
      ],
    },
  ];
}
