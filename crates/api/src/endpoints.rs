//! The path, parameters and response of each endpoint.

use std::marker::PhantomData;

use serde_json::Value;

use crate::admin::{
    AuditEntry, AuditFilter, Backup, BackupRequest, CreateToken, CreatedToken, KillQuery, RevokeToken,
    Revoked, RunningQuery, Token,
};
use crate::agents::{AgentFilter, AgentsResponse};
use crate::alerts::{self, Alerting, AlertsRequest};
use crate::cluster::{
    DrainPlan, KnownAgent, MemberOptions, MemberReport, Members, Overview, Reachability, Removed, Status,
};
use crate::common::PageRequest;
use crate::diagnosis::{ChangesRequest, Diagnosis, DiagnosisRequest, ServiceChanges};
use crate::dictionary::{
    DictionaryStats, Lookup, LookupParams, Resolution, ResolveParams, Verification, VerifyParams,
};
use crate::documents::{
    Dashboard, DashboardChange, DashboardParams, DashboardSummary, DocumentChanged, SavedView, ViewChange,
};
use crate::explore::{
    AreaComparison, Explored, Facets, FoundRow, GroupingRequest, ListRequest, PatternList, RowChart,
    RowGroups, RowList, RowRequest, RowSelection, Translation,
    errors::{Exceptions, FailedRequests, Occurrences, OccurrencesRequest},
    filter::{Completion, CompletionRequest, FieldNames, FieldsRequest, FilterTerms, TermsRequest},
    inventory::{
        Arrivals, ArrivalsRequest, LiveRequestKey, Namespaces, ObservationRequest, ObservationTags,
        ProfiledChart, ProfiledList, ProfiledRequest, SearchRequest, SearchResult, StoredRequest,
    },
};
use crate::groups::{ChangeRequest, ChangeResult, GroupDetail, GroupsResponse, PluginsResponse};
use crate::incidents::{AcceptIncident, AlertHistory, HistoryRequest, Incident, IncidentRequest, Incidents};
use crate::ingest::{BatchParams, BatchTrace, WalStatus};
use crate::inspect::{DoctorReport, EventFilter, EventPage, LogFilter, LogLines, NodeFilter, Settings};
use crate::live::{LiveFilter, LiveLine};
use crate::losses::{AcknowledgeLoss, Loss, LossAcknowledged};
use crate::objectives::{Objective, ObjectiveChange, ObjectivePreview, Objectives, ObjectivesRequest};
use crate::openapi::Document;
use crate::patterns::{LogPatterns, LogPatternsRequest};
use crate::placement::{Balance, BalanceParams, ShardExplanation, ShardParams};
use crate::query::{
    Profile, ProfileRequest, QueryRequest, QueryResponse, ResultRow, SpanRow, Success, TopRequest,
    TopResponse, TraceRequest, TraceTree,
};
use crate::services::{
    ActiveServices, DetailsParams, MapParams, Page, ServiceDetails, ServiceList, ServiceMap, ServiceNetwork,
    ServiceParams, ServiceTags, ServiceTraffic, TrafficParams,
};
use crate::session::{Login, LoginLink, RevokeSessions, SessionStatus};
use crate::stores::{AddStore, DeleteRows, Deleted, DrainStore, ReplaceStore, StoreChanged, StoreServer};
use crate::tags::{self, Overrides};
use crate::tail::{TailRequest, TailResponse};
use crate::{Body, Both, Endpoint, Lines, Method, NoContent, NoParams, PerNode, Text};

/// Declares a constant for each endpoint, so that none can be missing from the OpenAPI document.
macro_rules! endpoints {
    ($(#[doc = $summary:literal] $name:ident: $method:ident $path:literal, $params:ty => $response:ty;)*) => {
        $(
            #[doc = $summary]
            pub const $name: Endpoint<$params, $response> =
                Endpoint { method: Method::$method, path: $path, types: PhantomData };
        )*

        pub(crate) fn describe(document: &mut Document) {
            $(document.add(&$name, stringify!($name), $summary);)*
        }
    };
}

endpoints! {
    /// Runs a SQL query. The body can also be a form.
    QUERY: Post "/v1/query/", Body<QueryRequest> => QueryResponse<ResultRow>;
    /// Runs a SQL query that is given in the URL.
    QUERY_BY_URL: Get "/v1/query/", QueryRequest => QueryResponse<ResultRow>;
    /// The span tree of a trace.
    TRACE: Post "/v1/stats/querier/L7FlowTracing", Body<TraceRequest> => Success<TraceTree<SpanRow>>;
    /// A flame graph as a call tree.
    PROFILE: Post "/v1/profile/ProfileTracing", Body<ProfileRequest> => Success<Profile>;
    /// A flame graph as folded stacks. Responds with 206 if the result is partial.
    FOLDED_STACKS: Get "/v1/profile/folded", ProfileRequest => Text;
    /// Request rates, errors and latencies of the active services.
    TOP: Get "/v1/top", TopRequest => TopResponse;
    /// The services with their rates, errors, latencies and callers.
    SERVICES: Get "/v1/services", PageRequest => Page<ServiceList>;
    /// When each service had requests.
    ACTIVE_SERVICES: Get "/v1/services/active", PageRequest => Page<ActiveServices>;
    /// The calls between services, or between groups of them.
    MAP: Get "/v1/map", Both<MapParams, PageRequest> => Page<ServiceMap>;
    /// The requests of a service or a group over time.
    SERVICE_TRAFFIC: Get "/v1/service/traffic", Both<TrafficParams, PageRequest> => Page<ServiceTraffic>;
    /// A service's requests by endpoint, instance, caller or callee.
    SERVICE_DETAILS: Get "/v1/service/details", Both<DetailsParams, PageRequest> => Page<ServiceDetails>;
    /// The tags and labels of a service's latest instances.
    SERVICE_TAGS: Get "/v1/service/tags", Both<ServiceParams, PageRequest> => Page<ServiceTags>;
    /// A service's TCP connections. The filter does not apply.
    SERVICE_NETWORK: Get "/v1/service/network", Both<ServiceParams, PageRequest> => Page<ServiceNetwork>;
    /// The health of services, and the causes of their problems.
    DIAGNOSIS: Get "/v1/diagnosis", DiagnosisRequest => Diagnosis;
    /// The incidents and deployments in a time range.
    INCIDENTS: Get "/v1/incidents", HistoryRequest => Incidents;
    /// One incident with its evidence.
    INCIDENT: Get "/v1/incidents/{id}", IncidentRequest => Incident;
    /// Ends an open incident, and makes its figures the new baseline.
    ACCEPT_INCIDENT: Post "/v1/incidents", Body<AcceptIncident> => alerts::ChangeResponse;
    /// Service level objectives with their error budgets.
    OBJECTIVES: Get "/v1/objectives", ObjectivesRequest => Objectives;
    /// Sets or removes an objective.
    CHANGE_OBJECTIVES: Post "/v1/objectives", Body<ObjectiveChange> => alerts::ChangeResponse;
    /// When an objective's alert would have fired in the last day.
    PREVIEW_OBJECTIVE: Post "/v1/objectives/preview", Body<Objective> => ObjectivePreview;
    /// When alerts fired and resolved.
    ALERT_HISTORY: Get "/v1/alert-history", HistoryRequest => AlertHistory;
    /// Deployments, restarts, signals and OOM kills of services.
    CHANGES: Get "/v1/changes", ChangesRequest => ServiceChanges;
    /// The patterns of log records.
    LOG_PATTERNS: Get "/v1/log-patterns", LogPatternsRequest => LogPatterns;
    /// A page of requests, spans or log records.
    EXPLORE_ROWS: Post "/v1/explore/rows", Body<ListRequest> => Explored<RowList>;
    /// All fields of one row.
    EXPLORE_ROW: Post "/v1/explore/row", Body<RowRequest> => Explored<FoundRow>;
    /// A heat map of requests or spans, or the volume of logs.
    EXPLORE_CHART: Post "/v1/explore/chart", Body<RowSelection> => Explored<RowChart>;
    /// The most frequent values of some fields.
    EXPLORE_FACETS: Post "/v1/explore/facets", Body<GroupingRequest> => Explored<Facets>;
    /// Counts, errors and durations by any fields.
    EXPLORE_GROUPS: Post "/v1/explore/groups", Body<GroupingRequest> => Explored<RowGroups>;
    /// The values that are more common in an area of the chart than in the other rows.
    EXPLORE_COMPARISON: Post "/v1/explore/comparison", Body<RowSelection> => Explored<AreaComparison>;
    /// The patterns of the selected log records.
    EXPLORE_PATTERNS: Post "/v1/explore/patterns", Body<RowSelection> => Explored<PatternList>;
    /// A list as SQL, and as TraceQL or LogQL.
    EXPLORE_TRANSLATION: Post "/v1/explore/translation", Body<ListRequest> => Explored<Translation>;
    /// The terms of a filter, and what is wrong with them.
    EXPLORE_TERMS: Post "/v1/explore/terms", Body<TermsRequest> => Explored<FilterTerms>;
    /// Completions of the name or value that is being typed in a filter.
    EXPLORE_COMPLETION: Post "/v1/explore/completion", Body<CompletionRequest> => Explored<Completion>;
    /// The fields that filters, lists and groups can name.
    EXPLORE_FIELDS: Post "/v1/explore/fields", Body<FieldsRequest> => Explored<FieldNames>;
    /// Failed requests by endpoint and over time.
    EXPLORE_FAILURES: Post "/v1/explore/failures", Body<PageRequest> => Explored<FailedRequests>;
    /// The exceptions in logs and spans, by type and message.
    EXPLORE_EXCEPTIONS: Post "/v1/explore/exceptions", Body<PageRequest> => Explored<Exceptions>;
    /// The latest exceptions of a group, with their stack traces.
    EXPLORE_OCCURRENCES: Post "/v1/explore/occurrences", Body<OccurrencesRequest> => Explored<Occurrences>;
    /// Finds services, pods and hosts by a part of their name.
    EXPLORE_SEARCH: Post "/v1/explore/search", Body<SearchRequest> => Explored<SearchResult>;
    /// The environments and namespaces of the services that had requests.
    EXPLORE_NAMESPACES: Post "/v1/explore/namespaces", Body<PageRequest> => Explored<Namespaces>;
    /// The kinds of data that the cluster has received.
    EXPLORE_ARRIVALS: Post "/v1/explore/arrivals", Body<ArrivalsRequest> => Explored<Arrivals>;
    /// Profiled processes, services or hosts, the busiest first.
    EXPLORE_PROFILES: Post "/v1/explore/profiles", Body<ProfiledRequest> => Explored<ProfiledList>;
    /// The running or waiting threads of profiled processes over time.
    EXPLORE_PROFILE_CHART: Post "/v1/explore/profile-chart", Body<ProfiledRequest> => Explored<ProfiledChart>;
    /// Further tags of a row in a trace.
    EXPLORE_OBSERVATION: Post "/v1/explore/observation",
        Body<ObservationRequest> => Explored<ObservationTags>;
    /// Finds the stored row of a request from the live stream.
    EXPLORE_LIVE_REQUEST: Post "/v1/explore/live-request", Body<LiveRequestKey> => Explored<StoredRequest>;
    /// The log records or spans that have been stored since the previous call.
    TAIL: Post "/v1/tail", Body<TailRequest> => Explored<TailResponse>;
    /// Streams live requests from the whole cluster until the client disconnects.
    OBSERVE: Get "/v1/observe", LiveFilter => Lines<LiveLine>;
    /// Searches, counts and lists the agents in the cluster.
    CLUSTER_AGENTS: Get "/v1/cluster/agents", AgentFilter => AgentsResponse;
    /// The agents that have an ID, machine ID or host name.
    CLUSTER_AGENT: Get "/v1/cluster/agents/{agent}", NoParams => AgentsResponse;
    /// All agent groups and the configuration state of their agents.
    GROUPS: Get "/v1/agent-groups", NoParams => GroupsResponse;
    /// One agent group with its versions and effective settings.
    GROUP: Get "/v1/agent-groups/{group}", NoParams => GroupDetail;
    /// Changes agent groups. Responds with 409 if the change is unsafe.
    CHANGE_GROUPS: Post "/v1/agent-groups", Body<ChangeRequest> => ChangeResult;
    /// The plugins of all agent groups, and their state on the agents.
    PLUGINS: Get "/v1/plugins", NoParams => PluginsResponse;
    /// Static host tags and services.
    TAGS: Get "/v1/tags", NoParams => Overrides;
    /// Changes a host's tags or a service.
    CHANGE_TAGS: Post "/v1/tags", Body<tags::Change> => tags::ChangeResponse;
    /// Alerting rules with their alerts, silences and receivers.
    ALERTS: Get "/v1/alerts", AlertsRequest => Alerting;
    /// Changes alerting rules, silences or receivers.
    CHANGE_ALERTS: Post "/v1/alerts", Body<alerts::Change> => alerts::ChangeResponse;
    /// What a rule's SQL would have returned at each of its evaluations in a time range.
    PREVIEW_RULE: Post "/v1/alerts/preview", Body<alerts::RulePreviewRequest> => alerts::RulePreview;
    /// The stored dashboards.
    DASHBOARDS: Get "/v1/dashboards", NoParams => Vec<DashboardSummary>;
    /// One dashboard with its history.
    DASHBOARD: Get "/v1/dashboards/{uid}", DashboardParams => Dashboard;
    /// Saves or deletes a dashboard. Responds with 409 unless the change names its current versions.
    CHANGE_DASHBOARD: Post "/v1/dashboards", Body<DashboardChange> => DocumentChanged;
    /// The saved views of the UI's pages.
    VIEWS: Get "/v1/views", NoParams => Vec<SavedView>;
    /// Saves or deletes a view. Responds with 409 unless the change names its current versions.
    CHANGE_VIEW: Post "/v1/views", Body<ViewChange> => DocumentChanged;
    /// This document.
    OPENAPI: Get "/v1/openapi.json", NoParams => Value;
    /// The cluster's tokens, and those in this node's tokens file.
    TOKENS: Get "/v1/tokens", NoParams => Vec<Token>;
    /// Creates a token that all nodes accept.
    CREATE_TOKEN: Post "/v1/tokens", Body<CreateToken> => CreatedToken;
    /// Revokes a token on all nodes.
    REVOKE_TOKEN: Post "/v1/tokens/revoke", Body<RevokeToken> => Revoked;
    /// Who the client is, and how it can log in. Needs no credentials.
    SESSION: Get "/v1/session", NoParams => SessionStatus;
    /// Exchanges a token or a login link for a session cookie.
    LOGIN: Post "/v1/session", Body<Login> => NoContent;
    /// Creates a link that logs a browser in with the request's token.
    LOGIN_LINK: Post "/v1/session/link", NoParams => LoginLink;
    /// Ends all sessions of the cookie's user or token, on all nodes.
    LOGOUT: Post "/v1/session/logout", NoParams => Revoked;
    /// Ends all sessions of any user or token, on all nodes.
    REVOKE_SESSIONS: Post "/v1/session/revoke", Body<RevokeSessions> => Revoked;
    /// Each node's running and queued queries, oldest first.
    RUNNING_QUERIES: Get "/v1/queries", NodeFilter => PerNode<Vec<RunningQuery>>;
    /// Kills a query on any node.
    KILL_QUERY: Post "/v1/queries/kill", Body<KillQuery> => RunningQuery;
    /// The administrative changes made through any node, oldest first.
    AUDIT: Get "/v1/audit", AuditFilter => Vec<AuditEntry>;
    /// Starts a backup of this node and its region's store. Responds with 409 while it runs another one.
    START_BACKUP: Post "/v1/backup", Body<BackupRequest> => Backup;
    /// The latest backup that this node has started since it began to run.
    BACKUP: Get "/v1/backup", NoParams => Backup;
    /// This node's status.
    STATUS: Get "/v1/status", NoParams => Status;
    /// The agents that this node knows.
    AGENTS: Get "/v1/agents", NoParams => Vec<KnownAgent>;
    /// This node's connectivity to the others.
    REACHABILITY: Get "/v1/reachability", NoParams => Reachability;
    /// The status of all nodes.
    CLUSTER_STATUS: Get "/v1/cluster/status", NoParams => Overview;
    /// The connectivity of every node.
    CLUSTER_REACHABILITY: Get "/v1/cluster/reachability", NoParams => Vec<Reachability>;
    /// The cluster's nodes, as seen by this node.
    MEMBERS: Get "/v1/cluster/members", NoParams => Members;
    /// One node, as seen by this node.
    MEMBER: Get "/v1/cluster/members/{node}", NoParams => MemberReport;
    /// Removes a node from the cluster for good. One that is running or not listed needs `force`.
    REMOVE_MEMBER: Delete "/v1/cluster/members/{node}", MemberOptions => Removed;
    /// Undoes the removal of the node with this ID.
    READMIT_MEMBER: Post "/v1/cluster/members/{node}/readmit", NoParams => Removed;
    /// Drains and stops a node. Responds with 202 while the drain continues, and with 409 if it is unsafe.
    DRAIN: Post "/v1/cluster/members/{node}/drain", MemberOptions => DrainPlan;
    /// Why an agent is assigned to its node.
    SHARD: Get "/v1/shard", ShardParams => ShardExplanation;
    /// How evenly the load is distributed, and what would move if a node left or joined.
    BALANCE: Get "/v1/balance", BalanceParams => Balance;
    /// Each node's write-ahead log.
    WAL: Get "/v1/wal", NodeFilter => PerNode<WalStatus>;
    /// The store's servers, as seen by this node. Empty for an embedded store.
    STORES: Get "/v1/stores", NoParams => Vec<StoreServer>;
    /// Adds a server to a shard. This and the next two respond with 409 if the change is refused.
    ADD_STORE: Post "/v1/stores", Body<AddStore> => StoreChanged;
    /// Removes a server, or stops writing new rows to a shard.
    DRAIN_STORE: Post "/v1/stores/drain", Body<DrainStore> => StoreChanged;
    /// Adds a server to another one's shard, and drains that one.
    REPLACE_STORE: Post "/v1/stores/replace", Body<ReplaceStore> => StoreChanged;
    /// Deletes rows from every store server. Responds with 409 while one is unreachable or behind.
    DELETE_ROWS: Post "/v1/delete", Body<DeleteRows> => Deleted;
    /// The data that the cluster has lost, oldest first.
    LOSSES: Get "/v1/losses", NoParams => Vec<Loss>;
    /// Accepts a loss, so that it is no longer reported as a problem.
    ACKNOWLEDGE_LOSS: Post "/v1/losses/acknowledge", Body<AcknowledgeLoss> => LossAcknowledged;
    /// Where a batch is now.
    BATCH_TRACE: Get "/v1/ingest/trace", BatchParams => BatchTrace;
    /// Tag values by kind and node, and ID range usage.
    DICTIONARY_STATS: Get "/v1/dictionary/stats", NodeFilter => PerNode<DictionaryStats>;
    /// A tag value's IDs and the nodes that hold it.
    DICTIONARY_LOOKUP: Get "/v1/dictionary/lookup", LookupParams => Lookup;
    /// An ID's tag value on each node and in ClickHouse.
    DICTIONARY_RESOLVE: Get "/v1/dictionary/resolve", ResolveParams => Resolution;
    /// Compares the dictionary between nodes and with ClickHouse.
    DICTIONARY_VERIFY: Get "/v1/dictionary/verify", VerifyParams => Verification;
    /// Checks each node, its machine and its store.
    DOCTOR: Get "/v1/doctor", NodeFilter => PerNode<DoctorReport>;
    /// Each node's recent events.
    EVENTS: Get "/v1/events", EventFilter => PerNode<EventPage>;
    /// Each node's recent log output.
    LOGS: Get "/v1/logs", LogFilter => PerNode<LogLines>;
    /// Each node's metrics in Prometheus text format.
    METRICS: Get "/v1/metrics", NodeFilter => PerNode<String>;
    /// Each node's configuration, without secrets.
    SETTINGS: Get "/v1/settings", NodeFilter => PerNode<Settings>;
}
