//! The Java agent, loaded into a running JVM of another user in a container: Tomcat, Netty and a blocking
//! server, each with eight concurrent clients. The paths show which request caused each call.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use metaflow_agent::ebpf::loader::Settings;
use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_schema::enums::{L7Protocol, ObservationPoint, ResponseStatus};
use tempfile::TempDir;

use super::tls::certificate;
use super::watch::{TestProcess, Watch};

/// The ports of `Shop.java`.
const TOMCAT: u16 = 7100;
const TOMCAT_TLS: u16 = 7101;
const TOMCAT_VIRTUAL: u16 = 7102;
const NETTY: u16 = 7103;
const NETTY_TLS: u16 = 7104;
const BLOCKING_TLS: u16 = 7105;

const CLIENTS: usize = 8;
const REQUESTS_PER_CLIENT: usize = 12;

struct Shop {
    container: TestProcess,
    dir: TempDir,
    /// The JVM's name in `ps`, which no other has, and its PID.
    name: String,
    pid: u32,
}

impl Shop {
    /// `arguments` are the options for mounting its `/tmp`, and those for the JVM.
    fn start(java: &str, arguments: &[&str]) -> Self {
        let (certificates, _) = certificate();
        // The container has its own `/tmp`.
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        for name in ["server.crt", "server.key"] {
            std::fs::copy(certificates.path().join(name), dir.path().join(name)).unwrap();
        }
        std::fs::write(dir.path().join("Shop.java"), include_str!("java/Shop.java")).unwrap();
        let name = format!("shop{}", fastrand::u32(..));
        std::os::unix::fs::symlink(java, dir.path().join(&name)).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "--pid", "--fork", "--mount-proc", "/usr/bin/python3", "-c"]);
        command.args([include_str!("java/container.py"), &format!("./{name}")]).args(arguments);
        let mut container = TestProcess::start(command.current_dir(dir.path()));
        assert_eq!(container.line(), "ready");
        let found = Command::new("pgrep").args(["-x", &name]).output().unwrap();
        let pid = String::from_utf8(found.stdout).unwrap().trim().parse().unwrap();
        Self { container, dir, name, pid }
    }

    fn watch(&self) -> Watch {
        Watch::start(Settings { java_agent: vec![self.name.clone()], ..Settings::default() })
    }

    /// Waits until the Java agent has started, and has left no files.
    fn wait_for_agent(&self, watch: &mut Watch) {
        watch.until(|watch| watch.has_uprobes(self.pid) && self.agent_files().is_empty());
    }

    fn agent_files(&self) -> Vec<PathBuf> {
        let entries = Path::new(&format!("/proc/{}/root/tmp", self.pid)).read_dir().unwrap();
        let is_ours =
            |path: &PathBuf| [".metaflow", ".attach"].iter().any(|it| path.to_str().unwrap().contains(it));
        entries.map(|entry| entry.unwrap().path()).filter(is_ours).collect()
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("java.log")).unwrap()
    }

    /// Sends requests, which must all succeed.
    fn load(&mut self, watch: &mut Watch, case: &str, port: u16, count: usize) {
        self.container.send_line(&format!("{case} {port} {count}"));
        watch.until(|_| self.dir.path().join(format!("{case}.done")).exists());
    }

    /// Checks that every request and call is observed, that no link is wrong, and that 95% exist.
    #[expect(clippy::print_stdout, reason = "shows the results when the test runs alone")]
    fn check(&mut self, watch: &mut Watch, case: &str, port: u16) {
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

const JAVA: &str = "/usr/bin/java";
/// The JVM otherwise trusts its own classes, patched or not.
const VERIFY: &str = "-Xverify:all";

fn check_all(java: &str, more: &[(&str, u16)]) {
    let mut shop = Shop::start(java, &["exec", VERIFY]);
    // Pools, event loops and their connections exist before the Java agent does.
    let mut watch = Watch::start(Settings::default());
    for (case, port) in [("executor_early", TOMCAT), ("client_early", TOMCAT), ("netty_early", NETTY)] {
        shop.load(&mut watch, case, port, 1);
    }
    assert!(!watch.has_uprobes(shop.pid), "it is opt-in");
    drop(watch);
    let mut watch = shop.watch();
    shop.wait_for_agent(&mut watch);
    let cases = [
        ("executor", TOMCAT),
        ("future", TOMCAT),
        ("thread", TOMCAT),
        ("servlet", TOMCAT),
        ("dns", TOMCAT),
        ("client", TOMCAT),
        ("async", TOMCAT),
        ("netty", NETTY),
        ("client_tls", TOMCAT_TLS),
        ("async_tls", TOMCAT_TLS),
        ("netty_tls", NETTY_TLS),
        ("blocking_tls", BLOCKING_TLS),
    ];
    for (case, port) in cases.iter().chain(more) {
        shop.check(&mut watch, case, *port);
    }
    assert!(!shop.log().contains("MetaFlow"), "{}", shop.log());
}

#[test]
fn tls_is_read_and_calls_are_linked_across_threads_as_root() {
    check_all(JAVA, &[]);
}

#[test]
fn virtual_threads_are_followed_as_root() {
    let java =
        std::env::var("METAFLOW_TEST_JAVA").expect("METAFLOW_TEST_JAVA is a java of version 21 or later");
    let cases = ["virtual", "virtual_tls", "client_virtual", "future_virtual"];
    check_all(&java, &cases.map(|case| (case, TOMCAT_VIRTUAL)));
}

#[test]
fn a_jvm_that_cannot_load_the_agent_goes_on_as_root() {
    let mut shop = Shop::start(JAVA, &["noexec"]);
    let mut watch = shop.watch();
    watch.until(|_| shop.log().contains("UnsatisfiedLinkError") && shop.agent_files().is_empty());
    shop.check(&mut watch, "blocking", TOMCAT);
    shop.load(&mut watch, "async_tls", TOMCAT_TLS, 2);
    watch.until(|watch| watch.unprobeable.contains(&shop.pid));
}
