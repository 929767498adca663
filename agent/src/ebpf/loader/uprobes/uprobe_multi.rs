//! Attaches one eBPF program to many offsets in a file at once (`uprobe_multi`, Linux 6.6 and later).
//!
//! Otherwise each probe is a separate `perf` event. The kernel removes these serially, at a tenth of a second
//! each, and no others can be added meanwhile: 4 s for a Go program. aya uses `uprobe_multi` only for
//! programs in an ELF section of that kind, which older kernels cannot attach. One object must serve all
//! kernels, so aya parses and relocates the programs, and this module makes the two system calls.
#![expect(unsafe_code, reason = "aya cannot choose the kind of link at run time")]

use std::collections::{HashMap, HashSet};
use std::ffi::{CString, c_char};
use std::io;
use std::num::NonZeroU32;
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use aya::Ebpf;
use aya::maps::Map;
use aya::programs::UProbe;
use aya::programs::uprobe::{UProbeAttachLocation, UProbeAttachPoint, UProbeScope};
use aya_obj::generated::{BPF_F_UPROBE_MULTI_RETURN, bpf_attach_type, bpf_attr, bpf_cmd, bpf_prog_type};
use aya_obj::{Object, ProgramSection};

use crate::ebpf::loader::tracepoints::{Link, find};
use crate::ebpf::loader::{OBJECT, explain};

/// Target for the support check: this process's own executable and an offset that is never executed.
const TEST_TARGET: (&str, u64) = ("/proc/self/exe", 0);

/// The loaded uprobe programs. Those in `multi` use `uprobe_multi`; aya holds the others.
pub(super) struct Programs {
    /// Needed only while loading programs. `None` if the kernel does not support `uprobe_multi`.
    object: Option<Object>,
    multi: HashMap<&'static str, Program>,
    /// Programs that failed to load.
    failed: Vec<&'static str>,
}

/// Where to attach a program.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) path: &'a Path,
    /// Offsets in the file.
    pub(super) offsets: &'a [u64],
    /// BPF cookie passed to the program when it runs.
    pub(super) cookie: Option<u64>,
    /// Restricts the probe to one process; `None` for all.
    pub(super) process: Option<u32>,
}

struct Program {
    descriptor: OwnedFd,
    /// Whether it runs on function return rather than on entry.
    at_return: bool,
}

impl Programs {
    /// Loads the first programs and checks whether the kernel can attach them. Call before taking maps out of
    /// `ebpf`.
    pub(super) fn open(ebpf: &mut Ebpf, names: &[&'static str]) -> Result<Self, String> {
        let object = relocated(ebpf)
            .inspect_err(|problem| tracing::debug!(problem, "falling back to one link per probe"))
            .ok();
        let mut programs = Self { object, multi: HashMap::new(), failed: Vec::new() };
        let Some(first) = names.first() else { return Ok(programs) };
        if programs.object.is_some() {
            let process = Some(std::process::id());
            let tried =
                Target { path: Path::new(TEST_TARGET.0), offsets: &[TEST_TARGET.1], cookie: None, process };
            let tried = programs.load_multi(names).and_then(|()| link(&programs.multi[first], &tried));
            match tried {
                Ok(_) => return Ok(programs),
                Err(error) => tracing::debug!(%error, "the kernel does not support uprobe_multi"),
            }
            programs = Self { object: None, multi: HashMap::new(), failed: Vec::new() };
        }
        programs.load(ebpf, names)?;
        let program: &mut UProbe = find(ebpf, first)?;
        program
            .attach([TEST_TARGET.1], TEST_TARGET.0, UProbeScope::CallingProcess)
            .and_then(|link| program.detach(link))
            .map_err(|error| explain(&error))?;
        Ok(programs)
    }

    /// Loads a group of programs. If that fails, their probe points are skipped from then on.
    pub(super) fn load(&mut self, ebpf: &mut Ebpf, names: &[&'static str]) -> Result<(), String> {
        self.try_load(ebpf, names).inspect_err(|_| self.failed.extend_from_slice(names))
    }

    /// Skips the probe points of these programs from now on.
    pub(super) fn disable(&mut self, names: &[&'static str]) {
        self.failed.extend_from_slice(names);
    }

    pub(super) fn has(&self, name: &str) -> bool {
        !self.failed.contains(&name)
    }

    fn try_load(&mut self, ebpf: &mut Ebpf, names: &[&'static str]) -> Result<(), String> {
        if self.load_multi(names).is_ok() {
            return Ok(());
        }
        // If this also fails, its error gives the reason.
        for name in names {
            self.multi.remove(name);
            let program: &mut UProbe = find(ebpf, name)?;
            program.load().map_err(|error| explain(&error))?;
        }
        Ok(())
    }

    /// Frees the data that is needed only for loading.
    pub(super) fn finish_loading(&mut self) {
        self.object = None;
    }

    /// Attaches a program to `target`, adding its links to `links`.
    pub(super) fn attach(
        &self,
        ebpf: &mut Ebpf,
        program: &str,
        target: &Target<'_>,
        links: &mut Vec<Link>,
    ) -> Result<(), String> {
        if let Some(program) = self.multi.get(program) {
            links.push(Box::new(link(program, target).map_err(|error| explain(&error))?));
            return Ok(());
        }
        let Target { path, offsets, cookie, process } = *target;
        let scope =
            process.and_then(NonZeroU32::new).map_or(UProbeScope::AllProcesses, UProbeScope::OneProcess);
        let program: &mut UProbe = find(ebpf, program)?;
        for slot in offsets {
            let location = UProbeAttachLocation::AbsoluteOffset(*slot);
            let point = UProbeAttachPoint { location, cookie };
            let link = program
                .attach([point], path, scope)
                .and_then(|id| program.take_link(id))
                .map_err(|error| explain(&error))?;
            links.push(Box::new(link));
            crate::watchdog::beat();
        }
        Ok(())
    }

    /// Reads an fdinfo field for each program in `multi`: its ID (`prog_id`) or the number of instructions
    /// that the verifier checked (`verified_insns`).
    pub(super) fn fdinfo_values(&self, field: &str) -> impl Iterator<Item = (&'static str, u32)> {
        self.multi.iter().filter_map(move |(name, program)| {
            let path = format!("/proc/self/fdinfo/{}", program.descriptor.as_raw_fd());
            let text = std::fs::read_to_string(path).ok()?;
            let reported = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
            Some((*name, reported.trim().parse().ok()?))
        })
    }

    fn load_multi(&mut self, names: &[&'static str]) -> io::Result<()> {
        let object = self.object.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        for name in names {
            self.multi.insert(name, load(object, name)?);
        }
        Ok(())
    }
}

/// Parses the object again and relocates it against the existing maps.
fn relocated(ebpf: &Ebpf) -> Result<Object, String> {
    let mut object = Object::parse(OBJECT).map_err(|error| explain(&error))?;
    let functions: HashSet<usize> = object.functions.keys().map(|(section, _)| *section).collect();
    let maps = std::mem::take(&mut object.maps);
    let maps: Vec<(&str, RawFd, &aya_obj::Map)> =
        ebpf.maps().filter_map(|(name, map)| Some((name, descriptor(map)?, maps.get(name)?))).collect();
    object.relocate_maps(maps.into_iter(), &functions).map_err(|error| explain(&error))?;
    object.relocate_calls(&functions).map_err(|error| explain(&error))?;
    Ok(object)
}

/// Returns a map's descriptor, for the map types that the programs use.
fn descriptor(map: &Map) -> Option<RawFd> {
    match map {
        Map::Array(data)
        | Map::HashMap(data)
        | Map::LruHashMap(data)
        | Map::PerCpuArray(data)
        | Map::ProgramArray(data)
        | Map::RingBuf(data) => Some(data.fd().as_fd().as_raw_fd()),
        _ => None,
    }
}

fn load(object: &Object, name: &str) -> io::Result<Program> {
    let program = object.programs.get(name).ok_or(io::ErrorKind::NotFound)?;
    let function = object.functions.get(&program.function_key()).ok_or(io::ErrorKind::NotFound)?;
    let mut request = empty();
    // SAFETY: all fields of a request are integers, for which any bit pattern is valid.
    let load = unsafe { &mut request.__bindgen_anon_3 };
    load.prog_type = bpf_prog_type::BPF_PROG_TYPE_KPROBE as u32;
    load.expected_attach_type = bpf_attach_type::BPF_TRACE_UPROBE_MULTI as u32;
    load.insns = function.instructions.as_ptr().addr() as u64;
    load.insn_cnt = function.instructions.len() as u32;
    load.license = program.license.as_ptr().addr() as u64;
    // The name must be NUL-terminated.
    let [offsets @ .., _] = &mut load.prog_name;
    for (slot, byte) in offsets.iter_mut().zip(name.bytes()) {
        *slot = byte as c_char;
    }
    let descriptor = call(bpf_cmd::BPF_PROG_LOAD, &mut request)?;
    Ok(Program { descriptor, at_return: matches!(program.section, ProgramSection::URetProbe { .. }) })
}

fn link(program: &Program, target: &Target<'_>) -> io::Result<OwnedFd> {
    let Target { path, offsets, cookie, process } = *target;
    let path = CString::new(path.as_os_str().as_bytes())?;
    let cookies = cookie.map(|cookie| vec![cookie; offsets.len()]);
    let mut request = empty();
    // SAFETY: all fields of a request are integers, for which any bit pattern is valid.
    let link = unsafe { &mut request.link_create };
    link.__bindgen_anon_1.prog_fd = program.descriptor.as_raw_fd().cast_unsigned();
    link.attach_type = bpf_attach_type::BPF_TRACE_UPROBE_MULTI as u32;
    // SAFETY: all fields of a request are integers, for which any bit pattern is valid.
    let many = unsafe { &mut link.__bindgen_anon_3.uprobe_multi };
    many.path = path.as_ptr().addr() as u64;
    many.offsets = offsets.as_ptr().addr() as u64;
    many.cookies = cookies.as_ref().map_or(0, |cookies| cookies.as_ptr().addr() as u64);
    many.cnt = offsets.len() as u32;
    many.flags = if program.at_return { BPF_F_UPROBE_MULTI_RETURN } else { 0 };
    many.pid = process.unwrap_or(0);
    call(bpf_cmd::BPF_LINK_CREATE, &mut request)
}

fn empty() -> bpf_attr {
    // SAFETY: all fields of a request are integers, and unused ones must be 0.
    unsafe { std::mem::zeroed() }
}

/// Makes a system call that returns a descriptor.
fn call(command: bpf_cmd, request: &mut bpf_attr) -> io::Result<OwnedFd> {
    // SAFETY: everything that the request points to outlives this call.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, command as u32, std::ptr::from_mut(request), size_of::<bpf_attr>())
    };
    let descriptor = RawFd::try_from(result).ok().filter(|descriptor| *descriptor >= 0);
    // SAFETY: the kernel has just created the descriptor, and nothing else owns it.
    descriptor
        .map(|descriptor| unsafe { OwnedFd::from_raw_fd(descriptor) })
        .ok_or_else(io::Error::last_os_error)
}
