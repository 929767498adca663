//! Enums that are stored as small integers and displayed by name. Shared by agents, nodes and queries.
//!
//! Never reuse a number, because stored rows contain it. Protocols, close types and statuses use DeepFlow's
//! numbers, so that its dashboards work unchanged. Protocols that it lacks are numbered from the end of their
//! group of twenty.

/// An enum value, as listed by `SHOW TAG x VALUES` and `docs/reference.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EnumValue {
    pub value: u8,
    pub name: &'static str,
    pub doc: &'static str,
}

macro_rules! enumeration {
    ($(#[$meta:meta])* $name:ident {
        $( $(#[doc = $doc:literal])+ $variant:ident = $value:literal $label:literal, )+
    }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum $name { $( $(#[doc = $doc])+ $variant = $value, )+ }

        impl $name {
            /// All variants in declaration order.
            pub const ALL: &'static [$name] = &[$( $name::$variant, )+];
            /// All variants with their names and descriptions, for queries and the reference.
            pub const VALUES: &'static [EnumValue] =
                &[$( EnumValue { value: $value, name: $label, doc: concat!($($doc),+).trim_ascii() }, )+];

            /// The display name.
            pub const fn name(self) -> &'static str {
                match self { $( $name::$variant => $label, )+ }
            }

            /// Converts a stored number to its variant.
            pub const fn from_number(value: u8) -> Option<Self> {
                match value { $( $value => Some($name::$variant), )+ _ => None }
            }
        }
    };
}

enumeration! {
    /// Application protocol of a request.
    L7Protocol {
        /// not recognized
        Unknown = 0 "N/A",
        /// HTTP/1.0 and HTTP/1.1 (RFC 9112)
        Http1 = 20 "HTTP",
        /// HTTP/2 (RFC 9113)
        Http2 = 21 "HTTP2",
        /// Dubbo protocol over TCP
        Dubbo = 40 "Dubbo",
        /// gRPC over HTTP/2
        Grpc = 41 "gRPC",
        /// SOFARPC over Bolt (plugin)
        SofaRpc = 43 "SofaRPC",
        /// FastCGI 1
        FastCgi = 44 "FastCGI",
        /// Apache bRPC's baidu_std protocol (plugin)
        Brpc = 45 "bRPC",
        /// Tars (plugin)
        Tars = 46 "Tars",
        /// AUTOSAR SOME/IP (plugin)
        SomeIp = 47 "SOME/IP",
        /// Dubbo's gRPC-compatible protocol
        Triple = 49 "Triple",
        /// Apache Thrift, binary and compact
        Thrift = 59 "Thrift",
        /// MySQL client/server protocol
        MySql = 60 "MySQL",
        /// PostgreSQL frontend/backend protocol 3.0
        PostgreSql = 61 "PostgreSQL",
        /// Tabular Data Stream (TDS) 7.2 to 7.4
        SqlServer = 63 "SQLServer",
        /// Redis serialization protocol, versions 2 and 3
        Redis = 80 "Redis",
        /// MongoDB wire protocol
        MongoDb = 81 "MongoDB",
        /// Memcached text, meta and binary protocols
        Memcached = 82 "Memcached",
        /// Cassandra's native protocol, versions 3 to 5
        Cql = 99 "CQL",
        /// Apache Kafka
        Kafka = 100 "Kafka",
        /// MQTT 3.1, 3.1.1 and 5
        Mqtt = 101 "MQTT",
        /// AMQP 0-9-1
        Amqp = 102 "AMQP",
        /// Apache ActiveMQ's OpenWire (plugin)
        OpenWire = 103 "OpenWire",
        /// NATS client protocol
        Nats = 104 "NATS",
        /// Apache Pulsar binary protocol
        Pulsar = 105 "Pulsar",
        /// ZeroMQ Message Transport Protocol 3 (plugin)
        Zmtp = 106 "ZMTP",
        /// Apache RocketMQ remoting protocol
        RocketMq = 107 "RocketMQ",
        /// DNS (RFC 1035)
        Dns = 120 "DNS",
        /// encrypted (TLS or SSL) and not decoded from packets; flows only
        Tls = 121 "TLS",
        /// any other plugin; `request_domain` has its name
        Custom = 127 "Custom",
        /// ZooKeeper client protocol
        ZooKeeper = 139 "ZooKeeper",
    }
}

impl L7Protocol {
    /// The versions of plain HTTP, without the RPC protocols on top of it.
    pub const HTTP: [Self; 2] = [Self::Http1, Self::Http2];
}

enumeration! {
    /// Which messages an `l7_flow_log` row describes.
    L7Type {
        /// a request without a response
        Request = 0 "request",
        /// a response without a request
        Response = 1 "response",
        /// a request and its response
        Session = 2 "session",
    }
}

enumeration! {
    /// How a request ended.
    ResponseStatus {
        /// success
        Normal = 0 "normal",
        /// no response in time: the client gave up or the protocol's timeout expired
        Timeout = 2 "timeout",
        /// the server failed, or closed the connection without a response
        ServerError = 3 "server error",
        /// client-side error
        ClientError = 4 "client error",
        /// unknown
        Unknown = 5 "unknown",
    }
}

impl ResponseStatus {
    /// The statuses of failed requests.
    pub const ERRORS: [Self; 3] = [Self::ClientError, Self::ServerError, Self::Timeout];
}

enumeration! {
    /// Where on the path between client and server a row was observed.
    ObservationPoint {
        /// neither client nor server is known to be on this host
        Rest = 0 "rest",
        /// client's network interface
        Client = 1 "c",
        /// server's network interface
        Server = 2 "s",
        /// client process
        ClientProcess = 3 "c-p",
        /// server process
        ServerProcess = 4 "s-p",
        /// client and server are both on this host (loopback)
        Local = 5 "local",
        /// client or producer span reported by an application
        ClientApp = 6 "c-app",
        /// server or consumer span reported by an application
        ServerApp = 7 "s-app",
        /// internal span reported by an application
        App = 8 "app",
    }
}

impl ObservationPoint {
    pub const CLIENT_SIDE: [Self; 3] = [Self::Client, Self::ClientProcess, Self::ClientApp];
    pub const SERVER_SIDE: [Self; 3] = [Self::Server, Self::ServerProcess, Self::ServerApp];
    /// The points of spans that applications report.
    pub const REPORTED: [Self; 3] = [Self::ClientApp, Self::ServerApp, Self::App];
}

enumeration! {
    /// The encapsulation in which packets were captured.
    TunnelType {
        /// not in a tunnel
        None = 0 "none",
        /// VXLAN (RFC 7348) on UDP port 4789 or 8472
        Vxlan = 1 "VXLAN",
        /// IPv4 or IPv6 directly in IPv4 or IPv6
        IpInIp = 2 "IPIP",
        /// GRE (RFC 2784) that carries IP or Ethernet
        Gre = 3 "GRE",
        /// Geneve (RFC 8926) on UDP port 6081
        Geneve = 4 "Geneve",
        /// traffic mirrored with ERSPAN type I, II or III
        Erspan = 5 "ERSPAN",
    }
}

enumeration! {
    /// How a row was captured.
    SignalSource {
        /// network packets
        Packet = 0 "packet",
        /// system calls and functions traced with eBPF
        Ebpf = 3 "ebpf",
        /// spans from OpenTelemetry, SkyWalking or Sentry
        Otel = 4 "otel",
    }
}

enumeration! {
    /// How a request was correlated with the request that caused it in the same process.
    SyscallTraceSource {
        /// unknown
        None = 0 "none",
        /// by thread: it handled one request at a time
        Thread = 1 "thread",
        /// by coroutine
        Coroutine = 2 "coroutine",
        /// heuristic: inferred from the order of events in an event loop or a thread pool
        EventLoop = 3 "event loop",
    }
}

enumeration! {
    /// How a flow ended. `forced report` means that it is still open.
    CloseType {
        /// unknown
        Unknown = 0 "unknown",
        /// both sides sent FIN
        Finish = 1 "normal",
        /// the server sent RST
        ServerReset = 2 "server reset",
        /// idle timeout
        Timeout = 3 "timeout",
        /// still open; periodic report
        ForcedReport = 5 "forced report",
        /// the client's SYN got no reply
        ClientSynRepeat = 7 "client syn repeat",
        /// the client closed and the server never did
        ServerHalfClose = 8 "server half close",
        /// the client sent RST
        ClientReset = 9 "client reset",
        /// the server retransmitted SYN-ACK and the client never acknowledged it
        ServerSynAckRepeat = 10 "server synack repeat",
        /// the server closed and the client never did
        ClientHalfClose = 11 "client half close",
        /// the client reset a connection that the server never used
        ClientEstablishReset = 13 "client establish reset",
        /// the server reset a newly established connection
        ServerEstablishReset = 14 "server establish reset",
        /// evicted as the oldest flow when the flow table was full
        Evicted = 15 "evicted",
        /// the server still had an earlier connection from the same client port
        ClientPortReuse = 16 "client port reuse",
        /// the client acknowledged the SYN-ACK, but the server's accept queue was full
        ServerQueueFull = 17 "server queue full",
    }
}

enumeration! {
    /// The purpose of a request, as claimed by its client.
    RequestClass {
        /// any other request
        Regular = 0 "regular",
        /// a health check
        Probe = 1 "probe",
        /// a scrape of metrics
        Scrape = 2 "scrape",
    }
}

enumeration! {
    /// The role of a hop between an application and the sidecar proxy in its pod.
    SidecarHop {
        /// not such a hop
        None = 0 "none",
        /// does not count, because another hop of the request does
        Internal = 1 "internal",
        /// from the sidecar, whose own traffic is unreadable; counts for the service
        Inbound = 2 "inbound",
        /// to the sidecar, which was not seen forwarding it; counts for the edge
        Outbound = 3 "outbound",
        /// encrypted by the application; counts if its server is outside Kubernetes
        Passthrough = 4 "passthrough",
    }
}

enumeration! {
    /// The kind of a dictionary entry. IDs are unique within a kind.
    Kind {
        /// an address without a resource; its name is the address
        Ip = 255 "ip",
        /// addresses outside all known networks
        Internet = 254 "internet",
        /// region
        Region = 1 "region",
        /// availability zone
        Az = 2 "az",
        /// machine that runs an agent
        Host = 3 "host",
        /// cloud or virtual machine
        Chost = 4 "chost",
        /// virtual private cloud
        Vpc = 5 "vpc",
        /// subnet
        Subnet = 6 "subnet",
        /// Kubernetes cluster
        PodCluster = 7 "pod_cluster",
        /// Kubernetes node
        PodNode = 8 "pod_node",
        /// Kubernetes namespace
        PodNs = 9 "pod_ns",
        /// Kubernetes workload
        PodGroup = 10 "pod_group",
        /// Kubernetes pod
        Pod = 11 "pod",
        /// Kubernetes service
        PodService = 12 "pod_service",
        /// process, identified by its command or script name on a host
        Process = 13 "process",
        /// container
        Container = 14 "container",
        /// systemd unit
        Unit = 15 "unit",
        /// agent, identified by machine ID
        Agent = 16 "agent",
        /// service named by an operator or a service registry
        Service = 17 "service",
        /// Kubernetes ingress
        PodIngress = 18 "pod_ingress",
        /// load balancer
        Lb = 19 "lb",
        /// NAT gateway
        NatGateway = 20 "natgw",
        /// service named by its own telemetry
        AppService = 21 "app_service",
        /// machine that runs virtual machines
        Hypervisor = 24 "hypervisor",
        /// instance named by its own spans
        AppInstance = 25 "app_instance",
        /// HTTP method, SQL verb, Redis command
        RequestType = 40 "request_type",
        /// host name, database
        RequestDomain = 41 "request_domain",
        /// normalized path, RPC method or statement pattern
        Endpoint = 42 "endpoint",
        /// protocol version
        Version = 43 "version",
        /// user agent
        UserAgent = 44 "user_agent",
        /// error message
        ResponseException = 45 "response_exception",
        /// network interface
        Interface = 46 "interface",
    }
}

/// Kinds below this number are resources, such as hosts and processes. The rest are request strings, which
/// have much higher cardinality.
pub const RESOURCE_KINDS_END: u8 = 40;

impl Kind {
    /// Whether the dictionary stores a key, such as a machine ID or container ID, instead of a name for this
    /// kind. Resource names are not unique and can change, so they are kept with the attributes in
    /// `flow_tag.resources`. A resource without metadata, such as a region that only appears in `agent.toml`,
    /// is displayed by its key.
    pub const fn has_keys(self) -> bool {
        (self as u8) < RESOURCE_KINDS_END
            && !matches!(
                self,
                Self::Process | Self::Unit | Self::Agent | Self::AppService | Self::AppInstance
            )
    }
}

impl Kind {
    /// Whether unreferenced tag values of this kind are garbage-collected ([`crate::epochs`]). Nodes cache
    /// the IDs of all other kinds for as long as they run and never look them up again.
    pub const fn is_collectable(self) -> bool {
        !matches!(self, Self::Agent | Self::Host | Self::Vpc | Self::Service)
    }
}

/// The kinds as values of the `*_type` columns.
pub const VALUES_OF_KIND: &[EnumValue] = Kind::VALUES;

enumeration! {
    /// What the span describes that a row is derived from.
    SpanRole {
        /// not derived from a span
        None = 0 "none",
        /// a request that was served
        Server = 1 "server",
        /// a message that was received
        Consumer = 2 "consumer",
        /// a call of a service, which may report the same request
        Call = 3 "call",
        /// a call of a database or queue
        Dependency = 4 "dependency",
    }
}

enumeration! {
    /// How the tags of a client or server were resolved.
    TagSource {
        /// unknown address
        None = 0 "none",
        /// process observed by the agent
        Process = 1 "process",
        /// process listening on the address and port
        Listener = 2 "listener",
        /// interface address of a known host
        Address = 3 "address",
        /// address within a known subnet
        Subnet = 4 "subnet",
        /// process on that host that is known to call this server
        Caller = 5 "caller",
        /// address of a pod, service or other resource from a discovery provider such as Kubernetes
        Resource = 6 "resource",
        /// process, container or pod that third-party telemetry names
        Attributes = 7 "attributes",
    }
}

enumeration! {
    /// The kind of a span, numbered as in OTLP and named as in TraceQL.
    SpanKind {
        /// not given
        Unspecified = 0 "unspecified",
        /// an operation within a process
        Internal = 1 "internal",
        /// handles a request
        Server = 2 "server",
        /// sends a request
        Client = 3 "client",
        /// sends a message
        Producer = 4 "producer",
        /// handles a message
        Consumer = 5 "consumer",
    }
}

enumeration! {
    /// The status of a span, numbered as in OTLP and named as in TraceQL.
    SpanStatus {
        /// not given
        Unset = 0 "unset",
        /// marked as successful
        Ok = 1 "ok",
        /// failed
        Error = 2 "error",
    }
}

enumeration! {
    /// The level of a log record. Each covers four of OpenTelemetry's severity numbers.
    LogLevel {
        /// neither sent nor detected
        Unknown = 0 "unknown",
        /// severity 1 to 4
        Trace = 1 "trace",
        /// severity 5 to 8
        Debug = 2 "debug",
        /// severity 9 to 12
        Info = 3 "info",
        /// severity 13 to 16
        Warn = 4 "warn",
        /// severity 17 to 20
        Error = 5 "error",
        /// severity 21 to 24
        Fatal = 6 "fatal",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_names_are_unique() {
        fn check(values: &[EnumValue]) {
            for (at, value) in values.iter().enumerate() {
                for other in &values[at + 1..] {
                    assert!(value.value != other.value && value.name != other.name, "{value:?} {other:?}");
                }
            }
        }
        check(L7Protocol::VALUES);
        check(ResponseStatus::VALUES);
        check(CloseType::VALUES);
        check(Kind::VALUES);
        check(ObservationPoint::VALUES);
    }
}
