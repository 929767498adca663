//! Reports what the Node.js agent passes to its empty native function (`agent/nodejs/probes.c`), and follows
//! name lookups to libuv's thread pool.

use aya_ebpf::macros::uprobe;
use aya_ebpf::programs::ProbeContext;
use bpf_abi::{java, kind};

use crate::java::{report, socket_key};
use crate::record::Task;
use crate::tls::argument;

/// Offset of `work_req` in `uv_getaddrinfo_t`, which is part of libuv's stable ABI.
const WORK: u64 = 72;

/// `metaflow_nodejs_call(served, written)`: two descriptors. The second is negative for a name lookup.
#[uprobe]
pub(crate) fn nodejs_call(ctx: ProbeContext) -> u32 {
    let Some(task) = Task::of_interest() else { return 0 };
    let (served, written) = (socket_key(argument(&ctx, 0)), argument(&ctx, 1));
    if (written as i32) < 0 {
        report(kind::DECLARED, task, served, java::IS_INHERITED | java::IS_LOOKUP);
    } else {
        report(kind::DECLARED, task, served, java::IS_INHERITED);
        report(kind::DEFERRED, task, socket_key(written), 0);
    }
    0
}

/// `uv_getaddrinfo(loop, request, ...)`.
#[uprobe]
pub(crate) fn nodejs_queue(ctx: ProbeContext) -> u32 {
    let Some(task) = Task::of_interest() else { return 0 };
    report(kind::DEFERRED, task, argument(&ctx, 1).wrapping_add(WORK), 0);
    0
}

/// `uv__getaddrinfo_work(work)`, on a thread of the pool.
#[uprobe]
pub(crate) fn nodejs_lookup(ctx: ProbeContext) -> u32 {
    let Some(task) = Task::of_interest() else { return 0 };
    report(kind::RESUMED, task, argument(&ctx, 0), 0);
    0
}
