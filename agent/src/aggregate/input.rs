//! The input of aggregation: everything that the packet, eBPF, profiling and host paths have observed.

use metaflow_protocols::BoxedRequestRecord;

use crate::ebpf::host_events::{FileRow, LifecycleRow};
use crate::ebpf::request::ProcessRequest;
use crate::host::devices::DeviceRow;
use crate::network::flow::{self, FlowInfo, FlowReport};
use crate::profiling;

/// Observations to aggregate. Each producer fills its own fields, and the emitter drains them all.
#[derive(Debug, Default)]
pub struct Input {
    /// From packets; see [`flow::Output`].
    pub seconds: Vec<FlowReport>,
    pub logs: Vec<FlowReport>,
    pub records: Vec<(FlowInfo, BoxedRequestRecord)>,
    /// Requests observed in processes.
    pub calls: Vec<ProcessRequest>,
    /// Stack samples.
    pub stacks: Vec<profiling::Row>,
    /// Slow file operations.
    pub files: Vec<FileRow>,
    pub lifecycle_events: Vec<LifecycleRow>,
    /// Disk and network interface activity.
    pub devices: Vec<DeviceRow>,
}

impl Input {
    pub fn rows(&self) -> usize {
        let Self { seconds, logs, records, calls, stacks, files, lifecycle_events, devices } = self;
        seconds.len()
            + logs.len()
            + records.len()
            + calls.len()
            + stacks.len()
            + files.len()
            + lifecycle_events.len()
            + devices.len()
    }
}

impl From<flow::Output> for Input {
    fn from(flow::Output { seconds, logs, records }: flow::Output) -> Self {
        Self { seconds, logs, records, ..Self::default() }
    }
}
