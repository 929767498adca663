//! Reads one process's details from /proc.

use std::sync::atomic::{AtomicU64, Ordering};

use metaflow_schema::texts::shorten;
use metaflow_wire::Process;

use super::program_name::{self, Command, Name, java_files};
use super::{self as process, CgroupInfo, Stat, declared_service};
use crate::host::inventory::containers::{self, Owner, lxc};
use crate::{
    clock,
    observed::{self, Root, environment, proc},
};

/// Maximum length of a reported name.
const NAME_MAX: usize = 64;
/// Maximum size of a file that is read.
const TEXT_MAX: u64 = 1 << 20;
/// Maximum size of a Java argument file.
const ARGUMENTS_MAX: u64 = 64 << 10;
/// Maximum number of ancestors searched for a name.
const PARENTS_MAX: u32 = 8;
/// Clock ticks per second in /proc, which is the same on every supported architecture.
const TICKS_PER_SECOND: u64 = 100;

/// Reads a running process's details.
pub(crate) fn process(pid: u32) -> Option<Process> {
    Some(read(pid, &read_stat(pid)?))
}

pub(in crate::host::inventory) fn read_stat(pid: u32) -> Option<Stat> {
    process::parse_stat(&read_text(pid, "stat")?)
}

pub(in crate::host::inventory) fn read_arguments(pid: u32) -> Vec<String> {
    process::arguments(&proc::bytes(pid, "cmdline", TEXT_MAX).unwrap_or_default())
}

pub(in crate::host::inventory) fn read(pid: u32, stat: &Stat) -> Process {
    read_with_parents(pid, stat, PARENTS_MAX)
}

fn read_with_parents(pid: u32, stat: &Stat, parents: u32) -> Process {
    let arguments = read_arguments(pid);
    let CgroupInfo { mut unit, guest, mut container_id, pod_uid } =
        read_text(pid, "cgroup").map(|text| process::parse_cgroup(&text)).unwrap_or_default();
    if !guest.is_empty() {
        if container_id.is_empty() {
            container_id = lxc::id(&guest);
        }
        if !unit.is_empty() {
            // Qualify the unit, since other guests may also have an `nginx.service`.
            unit = format!("{}/{unit}", lxc::name(&guest, pid));
        }
    } else if container_id.is_empty() {
        container_id = containers::id_of(pid).unwrap_or_default();
    }
    let owner =
        if container_id.is_empty() { Owner::default() } else { containers::owner(&container_id, pid) };
    let status = read_text(pid, "status").unwrap_or_default();
    let is_started_alone = !container_id.is_empty() || process::parse_parent(&status) == Some(1);
    let [service, environment, namespace] =
        read_service(pid, &arguments, is_started_alone).unwrap_or_default();
    Process {
        pid,
        start_ticks: stat.start_ticks,
        started: started(host_started(), stat.start_ticks),
        ended: 0,
        service,
        environment,
        namespace,
        name: read_name(pid, &stat.comm, &arguments, &status, owner.name, parents),
        unit: if unit.is_empty() { owner.service.unwrap_or_default() } else { unit },
        container_id,
        user_id: process::parse_user_id(&status).unwrap_or(0),
        pod_uid: if pod_uid.is_empty() { owner.pod_uid.unwrap_or_default() } else { pod_uid },
    }
}

/// The service that a process declares. Nothing else of its variables is kept.
fn read_service(pid: u32, arguments: &[String], is_started_alone: bool) -> Option<[String; 3]> {
    let executable = proc::link(pid, "exe")?;
    let executable = executable.to_str()?.trim_end_matches(" (deleted)");
    if !declared_service::applies_to(executable, is_started_alone) {
        return None;
    }
    let moved = || declared_service::is_runtime(executable).then(|| environment::current(pid, executable))?;
    let mut parts =
        declared_service::find(arguments, &environment::initial(pid).or_else(moved).unwrap_or_default());
    for part in &mut parts {
        shorten(part, NAME_MAX);
    }
    Some(parts)
}

/// Determines a process's name, consulting other sources if its command line is not enough.
fn read_name(
    pid: u32,
    comm: &str,
    arguments: &[String],
    status: &str,
    owner: Option<String>,
    parents: u32,
) -> String {
    let link = |pid: u32, name| {
        proc::link(pid, name)
            .map(|path| path.to_string_lossy().trim_end_matches(" (deleted)").to_owned())
            .unwrap_or_default()
    };
    let (file, directory) =
        observed::run(pid, move || (link(pid, "exe"), link(pid, "cwd"))).unwrap_or_default();
    let read = |path: &str| {
        // The PID may belong to a more privileged process by now.
        let root = Root::of(pid).ok().filter(|_| read_arguments(pid) == arguments)?;
        root.read_text(path, ARGUMENTS_MAX)
    };
    let arguments = java_files::expand(arguments, &directory, read);
    let command = Command { comm, arguments: &arguments, file: &file, dir: &directory };
    let mut name = match program_name::name(&command) {
        Name::Distinctive(name) => name,
        Name::Generic(name) => match owner {
            Some(owner) => format!("{owner}/{name}"),
            None => name,
        },
        Name::FromParent(name) => process::parse_parent(status)
            // An orphan's parent is now a supervisor, which is a different program.
            .filter(|parent| parents > 0 && !file.is_empty() && link(*parent, "exe") == file)
            .and_then(|parent| Some(read_with_parents(parent, &read_stat(parent)?, parents - 1)))
            .map_or(name, |parent| parent.name),
    };
    shorten(&mut name, NAME_MAX);
    name
}

/// A process's start time, in Unix seconds.
pub(in crate::host::inventory) fn started(host_started: u64, start_ticks: u64) -> u64 {
    host_started + start_ticks / TICKS_PER_SECOND
}

/// The host's boot time, in Unix seconds. It only changes if the wall clock is adjusted. Jitter of a second
/// from reading two clocks in turn is suppressed, since every change would be sent to the nodes.
pub(in crate::host::inventory) fn host_started() -> u64 {
    static KNOWN: AtomicU64 = AtomicU64::new(0);
    let (known, now) = (KNOWN.load(Ordering::Relaxed), clock::boot_time());
    if known.abs_diff(now) <= 1 {
        return known;
    }
    KNOWN.store(now, Ordering::Relaxed);
    now
}

pub(in crate::host::inventory) fn read_text(pid: u32, file: &'static str) -> Option<String> {
    proc::text(pid, file, TEXT_MAX)
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead as _, BufReader},
        process::{Command, Stdio},
    };

    #[test]
    fn name_includes_directory_and_helpers_inherit_it() {
        const PROGRAM: &str = "import multiprocessing, os, signal, sys\n\
            def work(): print(os.getpid(), flush=True); signal.pause()\n\
            if __name__ == '__main__':\n\
            \x20   helper = multiprocessing.get_context('spawn').Process(target=work)\n\
            \x20   helper.start(); sys.stdin.read(); helper.kill(); helper.join()\n";
        let dir = tempfile::tempdir().unwrap();
        let shop = dir.path().join("shop");
        std::fs::create_dir(&shop).unwrap();
        std::fs::write(shop.join("app.py"), PROGRAM).unwrap();
        let mut command = Command::new("/usr/bin/python3");
        command.arg("app.py").current_dir(&shop).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let output = child.stdout.take().unwrap();
        let helper = BufReader::new(output).lines().next().unwrap().unwrap().parse().unwrap();
        let names = [child.id(), helper].map(|pid| super::process(pid).unwrap().name);
        drop(child.stdin.take());
        child.wait().unwrap();
        assert_eq!(names, ["shop/app.py", "shop/app.py"]);
    }
}
