//! Parses the files in /proc/PID: command line, user, and the container or service of a process.
//! Pure code.

/// The flag for kernel threads in /proc/PID/stat.
const PF_KTHREAD: u64 = 0x0020_0000;

/// The fields of /proc/PID/stat that tell processes apart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Stat {
    pub comm: String,
    pub is_kernel_thread: bool,
    pub start_ticks: u64,
}

/// Parses /proc/PID/stat. The name may contain spaces and parentheses, so fields are counted after the last
/// parenthesis.
pub(super) fn parse_stat(text: &str) -> Option<Stat> {
    let (head, tail) = text.rsplit_once(')')?;
    let comm = head.split_once('(')?.1.to_owned();
    let mut fields = tail.split_ascii_whitespace();
    let flags: u64 = fields.nth(6)?.parse().ok()?;
    let start_ticks = fields.nth(12)?.parse().ok()?;
    Some(Stat { comm, is_kernel_thread: flags & PF_KTHREAD != 0, start_ticks })
}

/// The effective user, from /proc/PID/status.
pub(super) fn parse_user_id(status: &str) -> Option<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    line.split_ascii_whitespace().nth(1)?.parse().ok()
}

/// The parent, from /proc/PID/status.
pub(super) fn parse_parent(status: &str) -> Option<u32> {
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

/// Splits the content of /proc/PID/cmdline into arguments.
pub(super) fn arguments(cmdline: &[u8]) -> Vec<String> {
    cmdline
        .split(|byte| *byte == 0)
        .map(|argument| String::from_utf8_lossy(argument).into_owned())
        .filter(|argument| !argument.is_empty())
        .collect()
}

/// The container, pod or service of a process, from its cgroup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Belonging {
    pub unit: String,
    /// A container with a system of its own, which `unit` is a part of.
    pub guest: String,
    pub container_id: String,
    pub pod_uid: String,
}

/// Parses /proc/PID/cgroup for cgroup v1 and v2: docker, containerd, cri-o, podman, lxc, systemd.
pub(super) fn parse_cgroup(text: &str) -> Belonging {
    let lines = || text.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    let guest = lines().find_map(split_guest).map(|(guest, _)| guest).unwrap_or_default();
    // What is outside of a guest says nothing about its processes.
    let paths = || lines().map(|path| split_guest(path).map_or(path, |(_, inside)| inside));
    let mut belonging = Belonging { guest: guest.to_owned(), ..Belonging::default() };
    for component in paths().flat_map(|path| path.split(['/', ':'])) {
        if belonging.container_id.is_empty() {
            belonging.container_id = container_id(component).unwrap_or_default().to_owned();
        }
        if belonging.pod_uid.is_empty() {
            belonging.pod_uid = pod_uid(component).unwrap_or_default();
        }
    }
    let begin_of_podman = "/libpod-payload-";
    if belonging.container_id.is_empty() || text.contains(begin_of_podman) {
        // A unit that Podman made for a container (Quadlet) has the container within it.
        let mut paths = paths().map(|path| path.split(begin_of_podman).next().unwrap_or(path));
        // The innermost service counts, because a user's services run within `user@1000.service`.
        let service = paths.find_map(|path| path.rsplit('/').find_map(|part| part.strip_suffix(".service")));
        belonging.unit = service.unwrap_or_default().to_owned();
    }
    belonging
}

/// The guest of LXC that a cgroup is in, and the path within it:
/// `/lxc.payload.web/system.slice/nginx.service`, with `/lxc.payload/web` or `/lxc/web` where LXC is older.
fn split_guest(path: &str) -> Option<(&str, &str)> {
    let begins = ["/lxc.payload.", "/lxc.payload/", "/lxc/"];
    let (_, guest) = begins.iter().find_map(|begin| path.split_once(begin))?;
    Some(guest.split_once('/').unwrap_or((guest, "")))
}

/// `docker-<id>.scope`, `cri-containerd-<id>.scope`, `crio-<id>.scope`, `libpod-<id>.scope`, or the id alone.
fn container_id(component: &str) -> Option<&str> {
    let component = component.strip_suffix(".scope").unwrap_or(component);
    // The helper beside a container of Podman or CRI-O: `libpod-conmon-<id>.scope`.
    let id = component.rsplit('-').next().filter(|_| !component.contains("-conmon-"))?;
    is_container_id(id).then_some(id)
}

/// Whether a runtime made up this id. No other container has it.
pub(super) fn is_container_id(id: &str) -> bool {
    id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// `pod<uid>`, or `kubepods-burstable-pod<uid>.slice` with underscores.
fn pod_uid(component: &str) -> Option<String> {
    let component = component.strip_suffix(".slice").unwrap_or(component);
    let uid = match component.strip_prefix("pod") {
        Some(uid) => uid,
        None if component.starts_with("kubepods") => component.split_once("-pod")?.1,
        None => return None,
    };
    let uid = uid.replace('_', "-");
    let is_uid = uid.len() >= 32 && uid.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    is_uid.then_some(uid)
}

#[cfg(test)]
mod tests;
