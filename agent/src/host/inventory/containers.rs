//! Metadata of the containers running on this host. It is read from the runtimes' files, without calling any
//! API.
//!
//! | runtime | containers |
//! |---|---|
//! | [`docker`] | Docker, also inside an LXC guest |
//! | [`containerd`] | Kubernetes, nerdctl, `ctr` |
//! | [`podman`] | Podman (root and rootless), CRI-O |
//! | [`lxc`] | LXC, Incus, LXD and Proxmox guests |

mod bolt;
mod containerd;
mod docker;
pub(super) mod lxc;
mod owner;
mod podman;
pub(super) mod sidecars;
mod sqlite;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fs,
    sync::{Arc, OnceLock},
};

use metaflow_schema::texts::shorten;
use metaflow_wire::Container;
use serde::Deserialize;

pub(super) use owner::{Owner, owner, remembered};

use super::process;
use super::process::details;
use crate::observed::proc;

/// Maximum size of a configuration file. Most are about ten thousand bytes.
const BYTES_MAX: u64 = 1 << 20;
/// Maximum labels sent per container, and maximum label size.
const LABELS_MAX: usize = 48;
const LABEL_BYTES_MAX: usize = 512;
/// Maximum length of a container's ID, name or image, since any user can imitate a runtime.
const NAME_BYTES_MAX: usize = 512;
/// Maximum ancestors of a process that are inspected.
const PARENTS_MAX: usize = 32;

const POD_UID_LABEL: &str = "io.kubernetes.pod.uid";

/// Container metadata, by ID.
pub(super) type ContainerMap = Arc<BTreeMap<String, Container>>;

/// The running containers.
#[derive(Debug, Default)]
pub(super) struct Containers {
    running: BTreeSet<String>,
    described: ContainerMap,
    /// The known container that was refreshed last.
    last_refreshed: String,
}

impl Containers {
    /// Reads the metadata of new containers and drops those that stopped. Also refreshes one known container
    /// per call, since names and labels can change. `processes` lists all of the host's processes, each with
    /// its container ID if it has one.
    pub(super) fn scan<'a>(&mut self, processes: impl Iterator<Item = (u32, &'a str)>) -> ContainerMap {
        self.update(processes, describe)
    }

    fn update<'a>(
        &mut self,
        processes: impl Iterator<Item = (u32, &'a str)>,
        describe: impl Fn(&str, u32) -> Option<Container>,
    ) -> ContainerMap {
        let mut running: BTreeMap<&str, u32> = BTreeMap::new();
        for (pid, id) in processes.filter(|(_, id)| !id.is_empty()) {
            // The runtime started the first process; others may come from elsewhere, such as `lxc-attach`.
            running.entry(id).or_insert(pid);
        }
        let last_refreshed = running.keys().copied().find(|id| **id > *self.last_refreshed);
        self.last_refreshed =
            last_refreshed.or_else(|| running.keys().next().copied()).unwrap_or_default().to_owned();
        for (id, pid) in &running {
            if (!self.running.contains(*id) || *id == self.last_refreshed)
                && let Some(container) = describe(id, *pid)
                && self.described.get(*id) != Some(&container)
            {
                Arc::make_mut(&mut self.described).insert((*id).to_owned(), container);
            }
        }
        if self.described.keys().any(|id| !running.contains_key(id.as_str())) {
            Arc::make_mut(&mut self.described).retain(|id, _| running.contains_key(id.as_str()));
        }
        self.running = running.into_keys().map(str::to_owned).collect();
        Arc::clone(&self.described)
    }
}

/// The OCI configuration that every runtime except LXC starts a container with.
#[derive(Deserialize)]
struct OciConfig {
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

/// A process's container ID when its cgroup does not reveal one: Podman without root or systemd, and
/// containerd containers with a user-chosen ID.
pub(super) fn id_of(pid: u32) -> Option<String> {
    // Only read more files for processes that have their own PID namespace, as containers do.
    let is_contained = proc::namespace(pid, "pid")? != proc::own_namespace("pid")?;
    let id = is_contained.then(|| podman::id(pid).or_else(|| containerd::id(pid)))?;
    id.filter(|id| id.len() <= NAME_BYTES_MAX)
}

fn describe(id: &str, pid: u32) -> Option<Container> {
    let mut container = crate::watchdog::catch_panic(|| read_metadata(id, pid))??;
    for text in [&mut container.name, &mut container.image].into_iter().chain(container.labels.values_mut()) {
        shorten(text, NAME_BYTES_MAX);
        text.shrink_to_fit();
    }
    Some(container)
}

fn read_metadata(id: &str, pid: u32) -> Option<Container> {
    if lxc::is_guest(id) {
        return lxc::describe(id, pid);
    }
    let Some(dir) = containerd::Bundle::of(id, pid) else { return podman::describe(id, pid) };
    let settings = dir.settings()?;
    docker::describe(id, &dir, &settings).or_else(|| containerd::describe(id, &dir, &settings))
}

/// A pod's container, or the pod itself if the container has no name.
fn pod(id: &str, pod: &str, namespace: &str, container: &str, image: &str) -> Option<Container> {
    let labels = [("pod.name", pod), ("pod.namespace", namespace), ("container.name", container)];
    let labels = labels.into_iter().filter(|(_, value)| !value.is_empty());
    (!pod.is_empty()).then(|| Container {
        id: id.to_owned(),
        name: if container.is_empty() { pod.to_owned() } else { format!("{pod}/{container}") },
        image: image.to_owned(),
        labels: labels.map(|(name, value)| (format!("io.kubernetes.{name}"), value.to_owned())).collect(),
    })
}

/// Selects the labels to send.
fn labels(known: impl IntoIterator<Item = (String, String)>) -> HashMap<String, String> {
    let is_short = |(name, value): &(String, String)| name.len() + value.len() <= LABEL_BYTES_MAX;
    known.into_iter().filter(is_short).take(LABELS_MAX).collect()
}

/// The monitor process that the runtime started for this process's container.
fn helper(pid: u32, name: &str) -> Option<u32> {
    ancestor(pid, |pid| details::read_text(pid, "comm").is_some_and(|known| known.trim_end() == name))
}

/// The value of one of a monitor process's command-line options.
fn option_value(helper: u32, option: &str) -> Option<String> {
    details::read_arguments(helper).into_iter().skip_while(|argument| argument != option).nth(1)
}

/// Identifies this boot of the host. Needed because container names are only unique per host.
pub(crate) fn boot_id() -> &'static str {
    static KNOWN: OnceLock<String> = OnceLock::new();
    let read = || fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    KNOWN.get_or_init(read).trim_end()
}

/// The process itself or its nearest ancestor that matches.
fn ancestor(pid: u32, is_wanted: impl Fn(u32) -> bool) -> Option<u32> {
    let parent = |pid: &u32| process::parse_parent(&details::read_text(*pid, "status")?);
    let line = std::iter::successors(Some(pid), parent).take_while(|pid| *pid > 1);
    line.take(PARENTS_MAX).find(|pid| is_wanted(*pid))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead as _, BufReader, Write as _},
        process::{Command, Stdio},
    };

    use super::*;

    pub(super) fn own_root() -> crate::observed::Root {
        crate::observed::Root::of(std::process::id()).unwrap()
    }

    /// Decompresses a file from `samples`, which holds databases written by real runtimes.
    pub(super) fn sample(compressed: &[u8]) -> Vec<u8> {
        miniz_oxide::inflate::decompress_to_vec_zlib(compressed).unwrap()
    }

    #[test]
    fn containers_are_read_refreshed_and_dropped() {
        let mut containers = Containers::default();
        let processes = [(1, "a"), (2, ""), (3, "b"), (4, "a"), (5, "x")];
        let mut names = |name: &str| {
            let describe = |id: &str, _: u32| {
                (id != "x").then(|| Container { name: format!("{id}-{name}"), ..Default::default() })
            };
            let known = containers.update(processes.into_iter(), describe);
            known.values().map(|container| container.name.clone()).collect::<Vec<_>>()
        };
        assert_eq!(names("old"), ["a-old", "b-old"]);
        // One container is refreshed per call.
        assert_eq!(names("new"), ["a-old", "b-new"]);
        names("new");
        assert_eq!(names("new"), ["a-new", "b-new"]);
        assert!(containers.update([].into_iter(), |_, _| None).is_empty());
    }

    /// Runs a program like a container: in its own PID namespace, under a monitor process.
    fn contained(helper: &str, arguments: &[&str]) -> Option<String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(helper);
        std::os::unix::fs::symlink("/bin/sh", &file).unwrap();
        let mut command = Command::new(file);
        let script = dir.path().join("script");
        fs::write(&script, "unshare --pid --fork cat; :").unwrap();
        command.arg(script).args(arguments);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // The program is running once it echoes its input.
        let mut line = String::new();
        child.stdin.as_mut().unwrap().write_all(b"here\n").unwrap();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let children = |pid: u32| fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
        let first_child = |pid| children(pid).split_whitespace().next().unwrap().parse().unwrap();
        let id = id_of(first_child(first_child(child.id())));
        drop(child.stdin.take());
        child.wait().unwrap();
        id
    }

    #[test]
    fn as_root_container_is_found_without_a_cgroup_id() {
        assert_eq!(id_of(std::process::id()), None);
        let id = "c28fbfc4fe0236c4b49ff023b106626e6eed3ea751e6bab8ed08907e7aca5279";
        let arguments = ["-namespace", "moby", "-id", id, "-address", "/run/containerd/containerd.sock"];
        assert_eq!(contained("containerd-shim-runc-v2", &arguments).as_deref(), Some(id));
        let arguments = ["--api-version", "1", "-c", id, "-u", id, "-r", "/usr/bin/crun"];
        assert_eq!(contained("conmon", &arguments).as_deref(), Some(id));
        let named = contained("containerd-shim-runc-v2", &["-namespace", "default", "-id", "web1"]).unwrap();
        assert!(named.ends_with("/default/web1") && named != "/default/web1", "{named}");
        assert_eq!(contained("sh", &["-namespace", "default", "-id", "web1"]), None);
    }
}
