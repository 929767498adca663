/** Why agents lose data, as they count it, and what helps. agent/src/metrics.rs has the reasons. */

const LOSSES: Record<string, string> = {
  spool_full: "Rows that no node took in time. Bring the nodes back, or raise spool.bytes_max.",
  disk_full: "Rows for which the disk of the host had no room. Make room below data_dir.",
  spool_corrupt: "Rows in spool files that were damaged or deleted. Check the host's disk and cleanup jobs.",
  emit_backlog: "Rows that came faster than the agent could write them. Raise guard.cpu_percent_max.",
  rejected: "Rows that a node refused for good. The log of the node says why.",
  batch_too_large: "Rows that were too large to send.",
  shed_packets: "Packets that the agent left out to keep its limits. Raise those below [guard] to see more.",
  kernel_drops: "Packets that came faster than the agent read them. Raise capture.ring.",
  connection_ends: "Ends of connections that the kernel could not report.",
  shortened_transfers: "Long transfers that came too fast to be read whole. Raise ebpf.ring.",
  event_drops: "Requests that came faster than the agent read them. Raise ebpf.ring.",
  unseen_transfers: "Transfers whose content cannot be read, such as those by sendfile. They are not lost.",
  unseen_tls: "Encrypted connections of programs whose library is not known. Their packets are counted.",
  unseen_go_programs: "Programs in Go that cannot be looked into. The log of the agent names them.",
  io_uring_submissions: "Operations of io_uring that this kernel does not tell apart.",
  host_event_drops:
    "Samples of stacks and events of processes for which there was no room. Profiles are thinner.",
  request_rows: "Requests without a row in the log, beyond guard.request_rows_max. Metrics count them.",
  excess_sockets: "What sockets beyond ebpf.sockets_max sent and received.",
};

/** What a reason means; nodes add theirs after a colon. */
export const lossWords = (reason: string) => LOSSES[reason.split(":")[0]!] ?? reason;
