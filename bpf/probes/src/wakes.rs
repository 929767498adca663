//! Reports which thread wakes which, in processes that hand requests off to other threads.

use aya_ebpf::macros::btf_tracepoint;
use aya_ebpf::programs::BtfTracePointContext;
use bpf_abi::{constant, kind};

use crate::call;
use crate::kernel::{Probed, read};
use crate::maps::{THREAD_POOLS, constant};
use crate::record::{self, Task};

#[btf_tracepoint(function = "sched_waking")]
pub(crate) fn wakes(ctx: BtfTracePointContext) -> i32 {
    let Task { pid, thread } = Task::current();
    if THREAD_POOLS.get_ptr(&pid).is_none() {
        return 0;
    }
    let woken: *const u8 = ctx.arg(0);
    // An interrupt may wake a thread while an unrelated one is running.
    if read(woken, constant(constant::TASK_TGID)) != Some(pid)
        || call::number::<Probed>(call::current_registers()) != constant(constant::NR_FUTEX)
    {
        return 0;
    }
    let Some(other) = read::<u32>(woken, constant(constant::TASK_PID)) else { return 0 };
    record::submit_short(|header| {
        header.kind = kind::WAKE;
        header.pid = pid;
        header.thread = thread;
        header.socket = other.into();
    });
    0
}
