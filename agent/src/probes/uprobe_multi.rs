//! Attaches one eBPF program to many places of a file at once (`uprobe_multi`, since Linux 6.6).
//!
//! Without it each place is a `perf` event of its own. The kernel needs a tenth of a second to remove one,
//! one after the other, and no other can be added meanwhile: 4 s for a program in Go. aya supports
//! `uprobe_multi` since 0.15, which needs Rust 1.98. Until then aya reads and relocates the programs, and the
//! two system calls are made here.
#![expect(unsafe_code, reason = "system calls that this release of aya does not make")]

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

use super::tracepoints::{Link, find};
use super::{OBJECT, explain};

/// This process's own program, and an offset in it that is never executed.
const TRIED: (&str, u64) = ("/proc/self/exe", 0);

/// Loaded programs. Those in `together` can be attached to many places at once, the others are held by aya.
pub(super) struct Programs {
    /// Needed while programs are being loaded; none if the kernel does not support `uprobe_multi`.
    object: Option<Object>,
    together: HashMap<&'static str, Program>,
    /// Programs that could not be loaded.
    refused: Vec<&'static str>,
}

/// Where a program is to run.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) path: &'a Path,
    /// Offsets in the file.
    pub(super) places: &'a [u64],
    /// Passed to the program when it runs.
    pub(super) number: Option<u64>,
    /// The only process in which it runs; none: all.
    pub(super) process: Option<u32>,
}

struct Program {
    descriptor: OwnedFd,
    /// Whether it runs when the probed function returns, not when it is entered.
    at_return: bool,
}

impl Programs {
    /// Loads the first programs, and tries whether the kernel can attach them. To be called before maps are
    /// taken out of `ebpf`.
    pub(super) fn open(ebpf: &mut Ebpf, names: &[&'static str]) -> Result<Self, String> {
        let object = relocated(ebpf)
            .inspect_err(|problem| tracing::debug!(problem, "each probe gets its own link"))
            .ok();
        let mut programs = Self { object, together: HashMap::new(), refused: Vec::new() };
        let Some(first) = names.first() else { return Ok(programs) };
        if programs.object.is_some() {
            let process = Some(std::process::id());
            let tried = Target { path: Path::new(TRIED.0), places: &[TRIED.1], number: None, process };
            let tried = programs.load_together(names).and_then(|()| link(&programs.together[first], &tried));
            match tried {
                Ok(_) => return Ok(programs),
                Err(error) => tracing::debug!(%error, "the kernel does not support uprobe_multi"),
            }
            programs = Self { object: None, together: HashMap::new(), refused: Vec::new() };
        }
        programs.load(ebpf, names)?;
        let program: &mut UProbe = find(ebpf, first)?;
        program
            .attach(TRIED.1, TRIED.0, UProbeScope::CallingProcess)
            .and_then(|link| program.detach(link))
            .map_err(|error| explain(&error))?;
        Ok(programs)
    }

    /// Loads a group of programs. If that fails, places for them are left out from then on.
    pub(super) fn load(&mut self, ebpf: &mut Ebpf, names: &[&'static str]) -> Result<(), String> {
        self.try_load(ebpf, names).inspect_err(|_| self.refused.extend_from_slice(names))
    }

    pub(super) fn has(&self, name: &str) -> bool {
        !self.refused.contains(&name)
    }

    fn try_load(&mut self, ebpf: &mut Ebpf, names: &[&'static str]) -> Result<(), String> {
        if self.load_together(names).is_ok() {
            return Ok(());
        }
        // If this fails as well, its error says why.
        for name in names {
            self.together.remove(name);
            let program: &mut UProbe = find(ebpf, name)?;
            program.load().map_err(|error| explain(&error))?;
        }
        Ok(())
    }

    /// Frees what is only needed for loading.
    pub(super) fn all_loaded(&mut self) {
        self.object = None;
    }

    /// Attaches a program.
    pub(super) fn attach(
        &self,
        ebpf: &mut Ebpf,
        program: &str,
        target: &Target<'_>,
        links: &mut Vec<Link>,
    ) -> Result<(), String> {
        if let Some(program) = self.together.get(program) {
            links.push(Box::new(link(program, target).map_err(|error| explain(&error))?));
            return Ok(());
        }
        let Target { path, places, number, process } = *target;
        let scope =
            process.and_then(NonZeroU32::new).map_or(UProbeScope::AllProcesses, UProbeScope::OneProcess);
        let program: &mut UProbe = find(ebpf, program)?;
        for place in places {
            let location = UProbeAttachLocation::AbsoluteOffset(*place);
            let point = UProbeAttachPoint { location, cookie: number };
            let link = program
                .attach(point, path, scope)
                .and_then(|id| program.take_link(id))
                .map_err(|error| explain(&error))?;
            links.push(Box::new(link));
            crate::watchdog::beat();
        }
        Ok(())
    }

    /// A value that the kernel reports for each program in `together`: its id (`prog_id`), or how many
    /// instructions the verifier checked (`verified_insns`).
    pub(super) fn told(&self, field: &str) -> impl Iterator<Item = (&'static str, u32)> {
        self.together.iter().filter_map(move |(name, program)| {
            let path = format!("/proc/self/fdinfo/{}", program.descriptor.as_raw_fd());
            let text = std::fs::read_to_string(path).ok()?;
            let told = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
            Some((*name, told.trim().parse().ok()?))
        })
    }

    fn load_together(&mut self, names: &[&'static str]) -> io::Result<()> {
        let object = self.object.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        for name in names {
            self.together.insert(name, load(object, name)?);
        }
        Ok(())
    }
}

/// Reads the object once more and connects it to the existing maps.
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

/// The descriptor of a map, for the kinds of maps that the programs use.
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
    // SAFETY: all fields of a request are numbers, and any bits are a valid number.
    let load = unsafe { &mut request.__bindgen_anon_3 };
    load.prog_type = bpf_prog_type::BPF_PROG_TYPE_KPROBE as u32;
    load.expected_attach_type = bpf_attach_type::BPF_TRACE_UPROBE_MULTI as u32;
    load.insns = function.instructions.as_ptr().addr() as u64;
    load.insn_cnt = function.instructions.len() as u32;
    load.license = program.license.as_ptr().addr() as u64;
    // The name must end with a zero byte.
    let [places @ .., _] = &mut load.prog_name;
    for (place, byte) in places.iter_mut().zip(name.bytes()) {
        *place = byte as c_char;
    }
    let descriptor = call(bpf_cmd::BPF_PROG_LOAD, &mut request)?;
    Ok(Program { descriptor, at_return: matches!(program.section, ProgramSection::URetProbe { .. }) })
}

fn link(program: &Program, target: &Target<'_>) -> io::Result<OwnedFd> {
    let Target { path, places, number, process } = *target;
    let path = CString::new(path.as_os_str().as_bytes())?;
    let numbers = number.map(|number| vec![number; places.len()]);
    let mut request = empty();
    // SAFETY: all fields of a request are numbers, and any bits are a valid number.
    let link = unsafe { &mut request.link_create };
    link.__bindgen_anon_1.prog_fd = program.descriptor.as_raw_fd().cast_unsigned();
    link.attach_type = bpf_attach_type::BPF_TRACE_UPROBE_MULTI as u32;
    // SAFETY: the same.
    let many = unsafe { &mut link.__bindgen_anon_3.uprobe_multi };
    many.path = path.as_ptr().addr() as u64;
    many.offsets = places.as_ptr().addr() as u64;
    many.cookies = numbers.as_ref().map_or(0, |numbers| numbers.as_ptr().addr() as u64);
    many.cnt = places.len() as u32;
    many.flags = if program.at_return { BPF_F_UPROBE_MULTI_RETURN } else { 0 };
    many.pid = process.unwrap_or(0);
    call(bpf_cmd::BPF_LINK_CREATE, &mut request)
}

fn empty() -> bpf_attr {
    // SAFETY: all fields of a request are numbers, and unused ones must be 0.
    unsafe { std::mem::zeroed() }
}

/// Makes a system call that returns a descriptor.
fn call(command: bpf_cmd, request: &mut bpf_attr) -> io::Result<OwnedFd> {
    // SAFETY: everything that the request points to outlives this call.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, command as u32, std::ptr::from_mut(request), size_of::<bpf_attr>())
    };
    let descriptor = RawFd::try_from(result).ok().filter(|descriptor| *descriptor >= 0);
    // SAFETY: the kernel has just created it, and nobody else owns it.
    descriptor
        .map(|descriptor| unsafe { OwnedFd::from_raw_fd(descriptor) })
        .ok_or_else(io::Error::last_os_error)
}
