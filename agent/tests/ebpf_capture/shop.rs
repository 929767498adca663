//! A service of another user in a container, with eight concurrent clients. The paths show which request
//! caused each call.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_schema::enums::{L7Protocol, ObservationPoint, ResponseStatus};
use tempfile::TempDir;

use super::tls::certificate;
use super::watch::{TestProcess, Watch};

const CLIENTS: usize = 8;
const REQUESTS_PER_CLIENT: usize = 12;

pub(crate) struct Shop {
    container: TestProcess,
    dir: TempDir,
    /// The service's name in `ps`, which no other has, and its PID.
    pub(crate) name: String,
    pub(crate) pid: u32,
}

impl Shop {
    /// `arguments` are the options for mounting its `/tmp`, and those for the runtime.
    pub(crate) fn start(runtime: &str, (file, source): (&str, &str), arguments: &[&str]) -> Self {
        let (certificates, _) = certificate();
        // The container has its own `/tmp`.
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        for name in ["server.crt", "server.key"] {
            std::fs::copy(certificates.path().join(name), dir.path().join(name)).unwrap();
        }
        std::fs::write(dir.path().join(file), source).unwrap();
        let name = format!("shop{}", fastrand::u32(..));
        std::os::unix::fs::symlink(runtime, dir.path().join(&name)).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "--pid", "--fork", "--mount-proc", "/usr/bin/python3", "-c"]);
        command.args([include_str!("shop/container.py"), &format!("./{name}")]).args(arguments);
        let mut container = TestProcess::start(command.current_dir(dir.path()));
        assert_eq!(container.line(), "ready");
        let found = Command::new("pgrep").args(["-x", &name]).output().unwrap();
        let pid = String::from_utf8(found.stdout).unwrap().trim().parse().unwrap();
        Self { container, dir, name, pid }
    }

    /// Waits until the runtime's agent has loaded this library, it is probed, and no files are left.
    pub(crate) fn wait_for_agent(&self, watch: &mut Watch, library: &str) {
        let is_probed = |watch: &Watch| {
            let maps = std::fs::read_to_string(format!("/proc/{}/maps", self.pid)).unwrap();
            let path = maps.split_whitespace().find(|word| word.ends_with(library));
            path.is_some_and(|path| watch.probes_below(Path::new(path).parent().unwrap())[0] > 0)
        };
        watch.until(|watch| is_probed(watch) && watch.has_uprobes(self.pid) && self.agent_files().is_empty());
    }

    pub(crate) fn agent_files(&self) -> Vec<PathBuf> {
        let entries = Path::new(&format!("/proc/{}/root/tmp", self.pid)).read_dir().unwrap();
        let is_ours =
            |path: &PathBuf| [".metaflow", ".attach"].iter().any(|it| path.to_str().unwrap().contains(it));
        entries.map(|entry| entry.unwrap().path()).filter(is_ours).collect()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("shop.log")).unwrap()
    }

    /// Sends requests, which must all succeed.
    pub(crate) fn load(&mut self, watch: &mut Watch, case: &str, port: u16, count: usize) {
        self.container.send_line(&format!("{case} {port} {count}"));
        watch.until(|_| self.dir.path().join(format!("{case}.done")).exists());
    }

    /// Checks that every request and call is observed, that no link is wrong, and that 95% exist.
    #[expect(clippy::print_stdout, reason = "shows the results when the test runs alone")]
    pub(crate) fn check(&mut self, watch: &mut Watch, case: &str, port: u16) {
        self.load(watch, case, port, REQUESTS_PER_CLIENT);
        let requests = CLIENTS * REQUESTS_PER_CLIENT;
        let rows = |watch: &Watch, point| -> Vec<ProcessRequest> {
            let is_own = |call: &ProcessRequest| match point {
                ObservationPoint::ServerProcess => call.server_pid == self.pid,
                _ => call.client_pid == self.pid,
            };
            let is_wanted = |call: &ProcessRequest| match call.record.protocol {
                L7Protocol::Dns => case == "dns",
                _ => call.record.texts.request_resource().starts_with(&format!("/{case}/")),
            };
            let calls = watch.calls_of(self.pid).into_iter().filter(|call| !call.record.is_pending);
            calls.filter(|call| call.point == point && is_own(call) && is_wanted(call)).collect()
        };
        let [served, calls] = [ObservationPoint::ServerProcess, ObservationPoint::ClientProcess];
        watch
            .until(|watch| rows(watch, served).len() >= requests && rows(watch, calls).len() >= 2 * requests);
        let [served, calls] = [served, calls].map(|point| rows(watch, point));
        let all = served.iter().chain(&calls);
        assert!(all.clone().all(|call| call.record.status == ResponseStatus::Normal), "{case}: {all:#?}");
        let ids: HashMap<_, _> =
            served.iter().map(|call| (request_name(call), call.correlation_ids)).collect();
        assert_eq!((served.len(), ids.len()), (requests, requests), "{case}");
        let (linked, unlinked): (Vec<_>, Vec<_>) =
            calls.iter().partition(|call| call.correlation_ids[0] != 0);
        let unlinked: Vec<_> = unlinked.iter().map(|call| call.record.texts.request_resource()).collect();
        let is_wrong = |call: &ProcessRequest| !ids[request_name(call)].contains(&call.correlation_ids[0]);
        let wrong = linked.iter().filter(|call| is_wrong(call)).count();
        println!(
            "{case}: {} of {} calls linked, {wrong} wrongly; unlinked: {unlinked:?}",
            linked.len(),
            calls.len()
        );
        assert!(wrong == 0 && 100 * linked.len() >= 95 * calls.len(), "{case}: {}", self.log());
        // A trace joins the two sides of a request by its sequence number.
        let both = watch.calls_of(self.pid);
        for call in served.iter().chain(&calls).filter(|call| call.is_encrypted) {
            let path = call.record.texts.request_resource();
            for twin in both.iter().filter(|twin| twin.record.texts.request_resource() == path) {
                assert_eq!(call.record.req_tcp_seq, twin.record.req_tcp_seq, "{call:#?} {twin:#?}");
            }
        }
    }
}

/// The `N` of the paths `/CASE/N` and `/CASE/N/a`, and of the host name `N.test`.
fn request_name(call: &ProcessRequest) -> &str {
    let texts = &call.record.texts;
    let name = match call.record.protocol {
        L7Protocol::Dns => texts.request_domain().split('.').next(),
        _ => texts.request_resource().split('/').nth(2),
    };
    name.unwrap()
}
