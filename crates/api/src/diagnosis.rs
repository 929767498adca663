//! The health of services, the causes of their problems, and the changes that they went through.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::names::named_enum;
use crate::query::Partial;

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[serde(default)]
pub struct DiagnosisRequest {
    /// Only report this service, and the findings that it causes or is affected by.
    pub service: Option<String>,
    /// The Unix time in seconds to diagnose. Defaults to now.
    pub time: Option<u32>,
    /// The IANA time zone of the times in sentences. Defaults to UTC.
    pub timezone: Option<String>,
    /// Report the background detector's latest result, which runs no query. `services` then lacks the healthy
    /// ones. This is ignored for a past time, and if the detector is behind.
    pub stored: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Diagnosis {
    /// The Unix time in seconds that was diagnosed.
    pub time: u32,
    /// One per root cause, the most serious first. Empty if nothing is wrong.
    pub findings: Vec<Finding>,
    /// The worst first.
    pub services: Vec<ServiceHealth>,
    /// What the diagnosis had to leave out.
    pub notes: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
}

/// A problem and the deepest service that explains it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Finding {
    /// The ID of its stored incident. Empty if the detector has not opened one.
    pub incident: String,
    /// The symptom and its cause in one sentence.
    pub summary: String,
    /// The service in which the problem originates, or the host whose disk is filling up.
    pub service: String,
    /// How it shows in that service or in calls to it.
    pub state: State,
    pub cause: Cause,
    /// What the cause refers to, such as the instance, function or client. May be empty.
    pub subject: String,
    /// When the problem began, in Unix seconds.
    pub since: u32,
    /// The other services whose problems it explains, the nearest callers first.
    pub affected: Vec<String>,
    /// The observations behind the summary, the strongest first.
    pub evidence: Vec<Evidence>,
    /// Where the service's added latency is spent, the largest part first. Empty if it is not slower.
    pub added_time: Vec<TimeShare>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Evidence {
    pub text: String,
    /// The path and query of the UI page that shows it.
    pub link: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chart: Option<EvidenceChart>,
}

/// A short series that is kept with an incident, because the rows behind it expire sooner.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct EvidenceChart {
    pub name: String,
    pub unit: EvidenceUnit,
    /// Unix seconds, ascending.
    pub times: Vec<u32>,
    pub values: Vec<f64>,
    /// The limit that the values approach, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<f64>,
}

named_enum! {
    #[derive(Default)]
    EvidenceUnit {
        #[default]
        Number = "number",
        PerSecond = "per_second",
        /// From 0 to 1.
        Ratio = "ratio",
        Microseconds = "microseconds",
        Bytes = "bytes",
    }
}

/// A part of the time that a request takes longer than in the baseline.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct TimeShare {
    /// Such as `CPU throttling`, `calls to postgres` or `unexplained`.
    pub name: String,
    /// The mean per request, in microseconds. Time in a queue counts for what the queue waits for.
    pub micros: f64,
}

/// How a service compares with its own past and its objectives. The worst sorts first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It is being called, but responds to nothing.
    Down,
    /// More requests end in errors or timeouts.
    Failing,
    Slow,
    /// It consumes messages more slowly than they are published.
    Behind,
    /// It will soon reach a limit of its disk, memory or file descriptors.
    AtRisk,
    /// Its steady traffic has ended, and no call to it fails.
    NoData,
    #[default]
    Healthy,
}

named_enum! {
    #[derive(Default)]
    Cause {
        /// A process was killed for lack of memory.
        OutOfMemory = "out_of_memory",
        /// A process was killed by a signal, or exited with an error.
        Crash = "crash",
        /// A process was stopped or suspended.
        Stopped = "stopped",
        /// File descriptors, threads, memory, disk space or connections are used up, or soon will be.
        Limit = "limit",
        /// Clients abort TLS handshakes because of the service's certificate.
        Certificate = "certificate",
        /// The problem began when the service's processes were replaced, or is limited to a new version.
        Deployment = "deployment",
        /// The problem began with an administrative command, such as `DROP INDEX`.
        Command = "command",
        /// Statements wait for another transaction.
        Lock = "lock",
        /// Packets are lost, or the network is slow.
        Network = "network",
        /// Connections are refused or time out.
        Unreachable = "unreachable",
        /// Requests are accepted and get no response.
        Hang = "hang",
        Instance = "instance",
        /// Requests take more CPU time.
        Cpu = "cpu",
        /// The service is throttled at its CPU limit.
        Throttling = "throttling",
        /// Its threads wait for a CPU that other processes use.
        CpuContention = "cpu_contention",
        DiskIo = "disk_io",
        GarbageCollection = "garbage_collection",
        /// Requests wait for a connection or a worker.
        Pool = "pool",
        /// Each request makes more calls.
        FanOut = "fan_out",
        /// A caller repeats its calls.
        Retries = "retries",
        /// The request rate has risen.
        Traffic = "traffic",
        Client = "client",
        /// A specific error that the service returns or logs.
        Error = "error",
        /// An endpoint, statement or DNS name.
        Endpoint = "endpoint",
        /// Messages are published faster than they are consumed.
        Backlog = "backlog",
        /// The service is known, but not what is wrong in it.
        #[default]
        Unknown = "unknown",
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ServiceHealth {
    pub service: String,
    #[serde(default)]
    #[schema(required)]
    pub state: State,
    /// When the state began, in Unix seconds. Absent if the service is healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<u32>,
    /// The figures behind the state. Empty if the service is healthy.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
pub struct ChangesRequest {
    pub service: String,
    /// Unix seconds. Defaults to an hour before `to`.
    pub from: Option<u32>,
    /// Unix seconds. Defaults to now.
    pub to: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ServiceChanges {
    /// The oldest first.
    pub changes: Vec<ServiceChange>,
    /// Whether older changes may be missing: too many, over a day old, or not recorded by the detector.
    pub truncated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
}

/// Something that happened to a service's processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ServiceChange {
    /// Unix seconds.
    pub time: u32,
    pub kind: ChangeKind,
    /// A predicate for the service's name, such as "was killed by SIGKILL from bash".
    pub text: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    OutOfMemory,
    /// A process died of a signal, or exited with an error.
    Crash,
    /// A process was terminated or suspended.
    Signal,
    /// A version or image began to serve requests.
    Deployment,
    #[default]
    Restart,
}

impl State {
    /// The state as it is written in a sentence.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Down => "down",
            Self::Failing => "failing",
            Self::Slow => "slow",
            Self::Behind => "behind",
            Self::AtRisk => "at risk",
            Self::NoData => "no data",
            Self::Healthy => "healthy",
        }
    }
}
