//! Skip indexes and projections: their types, and those of the tables of requests and flows.

/// A ClickHouse data-skipping index, which lets queries skip blocks that cannot match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Index {
    /// A changed index needs a new name: ClickHouse would misread the old one in the parts of a backup.
    pub name: &'static str,
    /// A column, a tuple of several, or an expression with a function.
    pub column: &'static str,
    /// The ClickHouse index type, and its `GRANULARITY` unless that is 1.
    pub kind: &'static str,
}

impl Index {
    /// Whether it has n-grams. These are taken from `lower(column)`, so that searches can ignore case.
    pub fn is_text(&self) -> bool {
        self.kind.starts_with("ngrambf")
    }
}

/// A ClickHouse projection: a copy of some columns in a different sort order. Queries that need only these
/// columns read it instead of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Projection {
    pub name: &'static str,
    pub columns: &'static [&'static str],
    /// If this is empty, the projection has the columns' distinct values.
    pub order_by: &'static str,
}

impl Projection {
    /// The key that rounds the time, and its seconds, if the projection has the number of rows with each of
    /// its distinct values.
    pub fn counted_period(&self) -> Option<(&'static str, u32)> {
        let mut periods = [(super::MINUTE, 60), (HOUR, 3_600)].into_iter();
        periods.find(|(key, _)| self.order_by.is_empty() && self.columns.contains(key))
    }
}

const HOUR: &str = "toStartOfHour(time)";

/// The labels of [`STREAM_COUNTS`]. For a condition on the bare column, ClickHouse would read one of the
/// map's subcolumns instead of the projection.
pub const STREAM_LABELS: &str = "mapConcat(labels)";
/// Each pod may be a stream, so counts by minute would be nearly as many as the lines of a quiet one.
pub(super) const STREAM_COUNTS: Projection =
    Projection { name: "stream_counts", columns: &[HOUR, "tenant", STREAM_LABELS], order_by: "" };

/// The address of `minute_counts!`, which it only has where that is the service's name.
pub const SERVICE_ADDRESS: &str = "if(auto_service_type = 255, ip, toIPv6('::'))";
const _: () = assert!(crate::enums::Kind::Ip as u8 == 255);

/// Counts by minute and service, by the tags that its instances mostly share, and by these keys.
macro_rules! minute_counts {
    ($($key:expr),+) => {
        $crate::tables::Projection {
            name: "minute_counts",
            columns: &[
                "auto_service_type",
                "auto_service_id",
                $crate::tables::MINUTE,
                $crate::tables::SERVICE_ADDRESS,
                "app_service_id",
                "region_id",
                "pod_cluster_id",
                "pod_ns_id",
                "pod_group_id",
                $($key),+
            ],
            order_by: "",
        }
    };
}
pub(super) use minute_counts;

/// Most queries cover a few minutes. ClickHouse does not apply their range to the period in a sort key.
pub(super) const TIME_INDEX: Index = Index { name: "by_time", column: "time", kind: "minmax" };

/// Counting reads the rows of forwarded connections whatever their service. Most blocks have none.
pub(super) const RELAY_INDEX: Index = Index { name: "by_relay", column: "relay_server_key", kind: "minmax" };

/// Counting looks for application spans, whose observation points are the highest. Most blocks have none.
pub(super) const SPAN_INDEX: Index = Index { name: "by_point", column: "observation_point", kind: "minmax" };

/// Unresolved peers are named after the rows of the same server, which are stored under another service.
pub(super) const SERVER_INDEX: Index =
    Index { name: "by_server", column: "server_key", kind: "bloom_filter(0.001)" };

/// Like [`SERVER_INDEX`], and for what rollups lack: a client's open minute, and the calls of instances.
pub(super) const PEER_INDEX: Index = id_index(
    "by_peers",
    "(server_key, auto_service_id_0, pod_id_0, pod_id_1, host_id_0, host_id_1, ip_0, ip_1)",
);

/// Finds the flows of a client, and those of single instances.
pub(super) const FLOW_INDEX: Index =
    id_index("by_peers", "(auto_service_id_0, pod_id_0, pod_id_1, host_id_0, host_id_1, ip_0, ip_1)");

/// Most attributes occur in the rows of a few services.
pub(super) const ATTRIBUTE_INDEX: Index =
    Index { name: "by_attribute_name", column: "attributes", kind: "bloom_filter(0.001)" };

/// For the IDs of resources. Rows are sorted by service, so a block has few of all pods and hosts. Several
/// columns share an index, because each index adds two files to every part.
pub(super) const fn id_index(name: &'static str, column: &'static str) -> Index {
    Index { name, column, kind: "bloom_filter(0.001)" }
}

/// A request's server and its period in the sort key, which a block has few of.
pub const SERVER_AND_PERIOD: &str = "server_key + toUInt32(toStartOfFiveMinutes(time))";

/// A request's `duration` in TraceQL, which ends with the response's last byte.
pub(super) const SPAN_DURATION: &str = "toUnixTimestamp64Micro(time) - toUnixTimestamp64Micro(start_time)";

/// Traces are looked up by ID and time. The sort key only narrows the time to some minutes.
pub(super) const TRACE_INDEXES: &[Index] = &[
    TIME_INDEX,
    // A search looks up many traces at once, and their false positives add up.
    Index { name: "by_trace_id", column: "trace_id", kind: "bloom_filter(0.001)" },
    // The calls that a service makes are stored under the services that it calls.
    id_index("by_client_service", "auto_service_id_0"),
    id_index("by_instances", "(pod_id_0, pod_id_1, host_id_0, host_id_1, ip_0, ip_1, endpoint_id)"),
    Index { name: "by_request_id", column: "(x_request_id_0, x_request_id_1)", kind: "bloom_filter(0.01)" },
    ATTRIBUTE_INDEX,
    // The sort key keeps the codes of failures together, and the requests of a slow service.
    Index { name: "by_code", column: "response_code", kind: "minmax" },
    Index { name: "by_duration", column: "response_duration", kind: "minmax" },
    Index { name: "by_span_duration", column: SPAN_DURATION, kind: "minmax" },
    // A list looks up the other sides of hundreds of requests, for which a Bloom filter is 13 times slower.
    Index { name: "by_server_and_period", column: SERVER_AND_PERIOD, kind: "set(256)" },
    RELAY_INDEX,
    SPAN_INDEX,
];

/// The columns used to find a trace's rows, sorted by time. A skip index does not help, because hundreds of
/// values are looked up at once and every block contains some of them. With 6 million rows in an hour, a
/// lookup took 450 ms of CPU time without this projection and 20 ms with it. It costs a quarter of the insert
/// CPU time and 50% more disk space.
pub(super) const TRACE_PROJECTIONS: &[Projection] = &[Projection {
    name: "trace_keys",
    columns: &[
        "start_time",
        "time",
        "agent_id",
        "observation_point",
        "req_tcp_seq",
        "resp_tcp_seq",
        "syscall_trace_id_request",
        "syscall_trace_id_response",
        "trace_id",
        "x_request_id_0",
        "x_request_id_1",
        "auto_service_type_1",
        "auto_service_id_1",
        "l7_protocol",
    ],
    order_by: "time",
}];
