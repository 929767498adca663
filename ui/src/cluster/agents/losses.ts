/** Explanations and remedies for the agent's data loss counters. The reasons are in agent/src/metrics.rs. */

const LOSSES: Record<string, string> = {
  spool_full:
    "Rows dropped because no node accepted them in time. Restore the nodes or raise spool.bytes_max.",
  disk_full: "Rows dropped because the host's disk was full. Free up space in data_dir.",
  spool_corrupt: "Rows in damaged or deleted spool files. Check the host's disk and cleanup jobs.",
  emit_backlog: "Rows produced faster than the agent could write them. Raise limits.cpu_percent_max.",
  rejected: "Rows permanently rejected by a node. See the node's log for the reason.",
  batch_too_large: "Rows that were too large to send.",
  shed_packets: "Packets shed to stay within the agent's resource limits. Raise the limits in [limits].",
  kernel_drops: "Packets that arrived faster than the agent could read them. Raise capture.ring.",
  connection_ends: "Connection close events that the kernel could not report.",
  shortened_transfers: "Large transfers truncated because they arrived too fast. Raise ebpf.ring.",
  event_drops: "Requests that arrived faster than the agent could read them. Raise ebpf.ring.",
  host_event_drops:
    "Stack samples and process events dropped for lack of buffer space. Profiles have fewer samples.",
  request_rows: "Requests not logged because of limits.request_rows_max. Metrics still count them.",
  usage_samples: "Samples of host metrics dropped because processes or containers had too many names.",
  telemetry_rejected: "Invalid or excess samples, log records and spans. The agent's log names the sender.",
  log_records: "Syslog messages or journal entries that were too large or arrived too fast. Prefer TCP.",
  log_positions: "Log files that were gone before they were read to their end. The agent's log names them.",
  excess_sockets: "Traffic on sockets beyond the ebpf.sockets_max limit.",
};

/** Describes a loss reason, ignoring the detail that nodes append after a colon. */
export const describeLoss = (reason: string) => LOSSES[reason.split(":")[0]!] ?? reason;
