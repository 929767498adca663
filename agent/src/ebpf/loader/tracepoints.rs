//! Loads programs and attaches them to tracepoints.
//!
//! Loading is slow, but detaching and reattaching take milliseconds, so the frequently running programs stay
//! loaded.

use aya::{
    Btf, Ebpf,
    maps::ProgramArray,
    programs::{BtfTracePoint, Program, ProgramError, RawTracePoint},
};

use super::{HookMode, explain};

/// Keeps a program attached. When dropped, the program stays loaded but no longer runs.
pub(super) type Link = Box<dyn Send>;

/// Loads the programs for `hook_mode` and attaches those that run rarely. Features that a kernel may lack are
/// tried first to avoid wasted loading.
pub(super) fn load(ebpf: &mut Ebpf, hook_mode: HookMode, btf: &Btf) -> Result<(), String> {
    match hook_mode {
        HookMode::SocketLayer => {
            load_btf(ebpf, "send_length", "sock_send_length", btf)?;
            load_btf(ebpf, "recv_length", "sock_recv_length", btf)?;
            load_btf(ebpf, "resume", "sock_send_length", btf)?;
            set_tail_call(ebpf, "resume")?;
            trace_btf(ebpf, "set_state", "inet_sock_set_state", btf)
        }
        HookMode::SyscallExit => {
            trace_btf(ebpf, "set_state", "inet_sock_set_state", btf)?;
            load_raw(ebpf, "sys_exit")?;
            load_raw(ebpf, "resume_raw")?;
            set_tail_call(ebpf, "resume_raw")
        }
        HookMode::SyscallEnterExit => {
            trace_raw(ebpf, "set_state_raw", "inet_sock_set_state")?;
            load_raw(ebpf, "call_ends")?;
            load_raw(ebpf, "call_begins")?;
            load_raw(ebpf, "resume_raw")?;
            set_tail_call(ebpf, "resume_raw")
        }
    }
}

/// Sets the tail call program that continues long transfers. The kernel clears it when the map is dropped.
fn set_tail_call(ebpf: &mut Ebpf, program: &str) -> Result<(), String> {
    let program =
        ebpf.program(program).ok_or_else(|| format!("program {program} not found in the eBPF object"))?;
    let program = program.fd().map_err(|error| explain(&error))?;
    let program = program.try_clone().map_err(|error| explain(&error))?;
    let map = ebpf.map_mut("NEXT").ok_or("map NEXT not found in the eBPF object")?;
    let mut next = ProgramArray::try_from(map).map_err(|error| explain(&error))?;
    next.set(0, &program, 0).map_err(|error| explain(&error))
}

/// Attaches the programs for `hook_mode` that run on every transfer.
pub(super) fn transfers(ebpf: &mut Ebpf, hook_mode: HookMode) -> Result<Vec<Link>, String> {
    match hook_mode {
        HookMode::SocketLayer => {
            ["send_length", "recv_length"].into_iter().map(|program| link_btf(ebpf, program)).collect()
        }
        HookMode::SyscallExit => Ok(vec![link_raw(ebpf, "sys_exit", "sys_exit")?]),
        HookMode::SyscallEnterExit => {
            Ok(vec![link_raw(ebpf, "call_ends", "sys_exit")?, link_raw(ebpf, "call_begins", "sys_enter")?])
        }
    }
}

pub(super) fn trace_btf(ebpf: &mut Ebpf, program: &str, tracepoint: &str, btf: &Btf) -> Result<(), String> {
    load_btf(ebpf, program, tracepoint, btf)?;
    let program: &mut BtfTracePoint = find(ebpf, program)?;
    program.attach().map(drop).map_err(|error| explain(&error))
}

pub(super) fn trace_raw(ebpf: &mut Ebpf, program: &str, tracepoint: &str) -> Result<(), String> {
    load_raw(ebpf, program)?;
    let program: &mut RawTracePoint = find(ebpf, program)?;
    program.attach(tracepoint).map(drop).map_err(|error| explain(&error))
}

pub(super) fn find<'a, P>(ebpf: &'a mut Ebpf, name: &str) -> Result<&'a mut P, String>
where
    &'a mut Program: TryInto<&'a mut P, Error = ProgramError>,
{
    let program =
        ebpf.program_mut(name).ok_or_else(|| format!("program {name} not found in the eBPF object"))?;
    program.try_into().map_err(|error: ProgramError| explain(&error))
}

pub(super) fn load_btf(ebpf: &mut Ebpf, program: &str, tracepoint: &str, btf: &Btf) -> Result<(), String> {
    let program: &mut BtfTracePoint = find(ebpf, program)?;
    program.load(tracepoint, btf).map_err(|error| {
        let problem = explain(&error);
        if problem.contains("unknown BTF type") {
            return format!("this kernel has no tracepoint {tracepoint}");
        }
        problem
    })
}

fn load_raw(ebpf: &mut Ebpf, program: &str) -> Result<(), String> {
    let program: &mut RawTracePoint = find(ebpf, program)?;
    program.load().map_err(|error| explain(&error))
}

pub(super) fn link_btf(ebpf: &mut Ebpf, program: &str) -> Result<Link, String> {
    let program: &mut BtfTracePoint = find(ebpf, program)?;
    let link = program.attach().and_then(|id| program.take_link(id)).map_err(|error| explain(&error))?;
    Ok(Box::new(link))
}

fn link_raw(ebpf: &mut Ebpf, program: &str, tracepoint: &str) -> Result<Link, String> {
    let program: &mut RawTracePoint = find(ebpf, program)?;
    let link =
        program.attach(tracepoint).and_then(|id| program.take_link(id)).map_err(|error| explain(&error))?;
    Ok(Box::new(link))
}
