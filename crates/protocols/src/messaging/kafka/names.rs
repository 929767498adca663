//! Names of Kafka's APIs and error codes.

use metaflow_schema::enums::ResponseStatus;

use crate::parser::Outcome;

/// The attribute for a topic that is identified by its ID instead of its name.
pub(super) const TOPIC_ID: &str = "messaging.kafka.topic.id";

pub(super) const PRODUCE: u16 = 0;
pub(super) const FETCH: u16 = 1;
pub(super) const LIST_OFFSETS: u16 = 2;
pub(super) const METADATA: u16 = 3;
pub(super) const OFFSET_COMMIT: u16 = 8;
pub(super) const OFFSET_FETCH: u16 = 9;
pub(super) const FIND_COORDINATOR: u16 = 10;
pub(super) const JOIN_GROUP: u16 = 11;
pub(super) const HEARTBEAT: u16 = 12;
pub(super) const LEAVE_GROUP: u16 = 13;
pub(super) const SYNC_GROUP: u16 = 14;
pub(super) const LIST_GROUPS: u16 = 16;
pub(super) const SASL_HANDSHAKE: u16 = 17;
pub(super) const API_VERSIONS: u16 = 18;
pub(super) const CREATE_TOPICS: u16 = 19;
pub(super) const INIT_PRODUCER_ID: u16 = 22;
pub(super) const ADD_OFFSETS_TO_TXN: u16 = 25;
pub(super) const END_TXN: u16 = 26;
pub(super) const SASL_AUTHENTICATE: u16 = 36;
pub(super) const GROUP_HEARTBEAT: u16 = 68;

/// Indexed by API key.
#[rustfmt::skip]
const APIS: [&str; 80] = [
    "Produce", "Fetch", "ListOffsets", "Metadata", "LeaderAndIsr", "StopReplica", "UpdateMetadata",
    "ControlledShutdown", "OffsetCommit", "OffsetFetch", "FindCoordinator", "JoinGroup", "Heartbeat",
    "LeaveGroup", "SyncGroup", "DescribeGroups", "ListGroups", "SaslHandshake", "ApiVersions", "CreateTopics",
    "DeleteTopics", "DeleteRecords", "InitProducerId", "OffsetForLeaderEpoch", "AddPartitionsToTxn",
    "AddOffsetsToTxn", "EndTxn", "WriteTxnMarkers", "TxnOffsetCommit", "DescribeAcls", "CreateAcls",
    "DeleteAcls", "DescribeConfigs", "AlterConfigs", "AlterReplicaLogDirs", "DescribeLogDirs",
    "SaslAuthenticate", "CreatePartitions", "CreateDelegationToken", "RenewDelegationToken",
    "ExpireDelegationToken", "DescribeDelegationToken", "DeleteGroups", "ElectLeaders",
    "IncrementalAlterConfigs", "AlterPartitionReassignments", "ListPartitionReassignments", "OffsetDelete",
    "DescribeClientQuotas", "AlterClientQuotas", "DescribeUserScramCredentials", "AlterUserScramCredentials",
    "Vote", "BeginQuorumEpoch", "EndQuorumEpoch", "DescribeQuorum", "AlterPartition", "UpdateFeatures",
    "Envelope", "FetchSnapshot", "DescribeCluster", "DescribeProducers", "BrokerRegistration",
    "BrokerHeartbeat", "UnregisterBroker", "DescribeTransactions", "ListTransactions", "AllocateProducerIds",
    "ConsumerGroupHeartbeat", "ConsumerGroupDescribe", "ControllerRegistration", "GetTelemetrySubscriptions",
    "PushTelemetry", "AssignReplicasToDirs", "ListConfigResources", "DescribeTopicPartitions",
    "ShareGroupHeartbeat", "ShareGroupDescribe", "ShareFetch", "ShareAcknowledge",
];

pub(super) fn api_name(key: u16) -> String {
    APIS.get(usize::from(key)).map_or_else(|| format!("Api{key}"), |name| (*name).to_owned())
}

pub(super) fn classify(key: u16, code: i32) -> Outcome {
    let (is_client_error, name) = match code {
        // Rebalances and the first attempt to join a group are regular steps of the protocol.
        0 | 27 | 79 => return Outcome::of(ResponseStatus::Normal, code),
        // So is version negotiation.
        35 if key == API_VERSIONS => return Outcome::of(ResponseStatus::Normal, code),
        -1 => (false, "UNKNOWN_SERVER_ERROR"),
        1 => (true, "OFFSET_OUT_OF_RANGE"),
        2 => (true, "CORRUPT_MESSAGE"),
        3 => (true, "UNKNOWN_TOPIC_OR_PARTITION"),
        5 => (false, "LEADER_NOT_AVAILABLE"),
        6 => (false, "NOT_LEADER_OR_FOLLOWER"),
        7 => (false, "REQUEST_TIMED_OUT"),
        10 => (true, "MESSAGE_TOO_LARGE"),
        14 => (false, "COORDINATOR_LOAD_IN_PROGRESS"),
        15 => (false, "COORDINATOR_NOT_AVAILABLE"),
        16 => (false, "NOT_COORDINATOR"),
        17 => (true, "INVALID_TOPIC_EXCEPTION"),
        18 => (true, "RECORD_LIST_TOO_LARGE"),
        19 => (false, "NOT_ENOUGH_REPLICAS"),
        20 => (false, "NOT_ENOUGH_REPLICAS_AFTER_APPEND"),
        21 => (true, "INVALID_REQUIRED_ACKS"),
        22 => (true, "ILLEGAL_GENERATION"),
        25 => (true, "UNKNOWN_MEMBER_ID"),
        29 => (true, "TOPIC_AUTHORIZATION_FAILED"),
        30 => (true, "GROUP_AUTHORIZATION_FAILED"),
        31 => (true, "CLUSTER_AUTHORIZATION_FAILED"),
        33 => (true, "UNSUPPORTED_SASL_MECHANISM"),
        35 => (true, "UNSUPPORTED_VERSION"),
        36 => (true, "TOPIC_ALREADY_EXISTS"),
        42 => (true, "INVALID_REQUEST"),
        45 => (true, "OUT_OF_ORDER_SEQUENCE_NUMBER"),
        47 => (true, "INVALID_PRODUCER_EPOCH"),
        56 => (false, "KAFKA_STORAGE_ERROR"),
        58 => (true, "SASL_AUTHENTICATION_FAILED"),
        70 => (false, "FETCH_SESSION_ID_NOT_FOUND"),
        74 => (true, "FENCED_LEADER_EPOCH"),
        87 => (true, "INVALID_RECORD"),
        90 => (true, "PRODUCER_FENCED"),
        100 => (true, "UNKNOWN_TOPIC_ID"),
        // Invalid group settings, topic settings and transaction states.
        23 | 24 | 26 | 28 | 32 | 34 | 37..=40 | 44 | 48..=50 | 53 => (true, ""),
        _ => (false, ""),
    };
    Outcome::error(is_client_error, code, name)
}
