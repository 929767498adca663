//! A private network for a test: named network namespaces joined by a bridge. The bridge has its own
//! namespace too, so the machine's network is not touched. Needs root, iproute2, nftables and util-linux.
//!
//! Traffic between two namespaces can be cut in one direction with a firewall rule at the receiver. As in a
//! real partition, packets are dropped silently and connections stay open. Everything is removed on drop.
//! Some namespaces can be moved behind a link with delay, which needs Python.
//! Leftovers of a killed run, including its processes, are removed by the next run.

use std::{
    fs::File,
    io::{BufRead as _, BufReader, Write as _},
    net::Ipv4Addr,
    os::fd::AsFd as _,
    path::Path,
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::{
    process::{Pid, Signal, kill_process},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use tokio::runtime::{Builder, Runtime};

use crate::process::Location;

const PREFIX: &str = "metaflow-test";
const HUB: &str = "hub";
/// The first three octets of every address. The last is the namespace's number, starting at 1.
const NETWORK: [u8; 3] = [10, 214, 0];
const NAMESPACES_MAX: usize = 250;

static NETWORKS_CREATED: AtomicU32 = AtomicU32::new(0);

/// A network that exists until this is dropped.
#[derive(Debug)]
pub struct Network {
    /// Prefix of the namespace names, containing the PID and start time of the process that created them.
    prefix: String,
    namespaces: Vec<String>,
}

/// The link to the distant namespaces of a [`Network`]. It is down once this is dropped.
#[derive(Debug)]
pub struct SlowLink(Child);

impl SlowLink {
    /// Sets the delay of each direction.
    pub fn set_delay(&self, milliseconds: u64) -> Result<()> {
        let mut input = self.0.stdin.as_ref().context("no stdin")?;
        input.write_all(format!("{milliseconds}\n").as_bytes()).context("the link has failed")
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

impl Network {
    /// Creates a namespace for each name in `namespaces`. Initially, all can reach each other.
    pub fn create(namespaces: &[String]) -> Result<Self> {
        ensure!(namespaces.len() <= NAMESPACES_MAX, "too many namespaces: {}", namespaces.len());
        remove_leftovers()?;
        let number = NETWORKS_CREATED.fetch_add(1, Ordering::Relaxed);
        // From here on, `Drop` cleans up, even after an error.
        let network =
            Self { prefix: format!("{PREFIX}-{}-{number}-", owner()?), namespaces: namespaces.to_vec() };
        let hub = network.name(HUB);
        run("ip", &["netns", "add", &hub])?;
        run("ip", &["-n", &hub, "link", "add", "bridge", "type", "bridge"])?;
        run("ip", &["-n", &hub, "link", "set", "bridge", "up"])?;
        for (index, namespace) in namespaces.iter().enumerate() {
            network.add(&hub, index, namespace)?;
        }
        Ok(network)
    }

    fn add(&self, hub: &str, index: usize, namespace: &str) -> Result<()> {
        let (name, port) = (self.name(namespace), format!("port{index}"));
        let address = format!("{}/24", self.address(namespace));
        run("ip", &["netns", "add", &name])?;
        run(
            "ip",
            &["-n", hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &name],
        )?;
        run("ip", &["-n", hub, "link", "set", &port, "master", "bridge", "up"])?;
        run("ip", &["-n", &name, "address", "add", &address, "dev", "eth0"])?;
        run("ip", &["-n", &name, "link", "set", "eth0", "up"])?;
        run("ip", &["-n", &name, "link", "set", "lo", "up"])?;
        self.nft(
            namespace,
            "add table inet chaos; \
             add set inet chaos cut { type ipv4_addr; }; \
             add chain inet chaos input { type filter hook input priority 0; }; \
             add rule inet chaos input ip saddr @cut drop",
        )
    }

    /// Moves these namespaces to a second bridge, which is joined to the first by the returned link.
    pub fn move_behind_link(&self, distant: &[String]) -> Result<SlowLink> {
        let hub = self.name(HUB);
        let mut link = Command::new("nsenter")
            .arg(format!("--net={}", self.path(HUB)))
            .args(["/usr/bin/python3", "-c", include_str!("network/delay.py")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map(SlowLink)?;
        let ready = BufReader::new(link.0.stdout.take().context("no stdout")?).lines().next();
        ensure!(ready.is_some(), "failed to create tap devices: this needs python3 and /dev/net/tun");
        run("ip", &["-n", &hub, "link", "add", "distant", "up", "type", "bridge"])?;
        run("ip", &["-n", &hub, "link", "set", "near", "master", "bridge", "up"])?;
        run("ip", &["-n", &hub, "link", "set", "far", "master", "distant", "up"])?;
        for (index, _) in self.namespaces.iter().enumerate().filter(|(_, name)| distant.contains(name)) {
            run("ip", &["-n", &hub, "link", "set", &format!("port{index}"), "master", "distant"])?;
        }
        Ok(link)
    }

    /// The IP address of a namespace.
    ///
    /// # Panics
    /// If there is no such namespace.
    pub fn address(&self, namespace: &str) -> Ipv4Addr {
        let index =
            self.namespaces.iter().position(|known| known == namespace).expect("the namespace exists");
        let [a, b, c] = NETWORK;
        Ipv4Addr::new(a, b, c, u8::try_from(index + 1).expect("the number of namespaces is limited"))
    }

    /// How to start a process in a namespace.
    pub fn namespace(&self, namespace: &str) -> Location {
        Location {
            host: self.address(namespace).to_string(),
            enter: vec!["nsenter".to_owned(), format!("--net={}", self.path(namespace)), "--".to_owned()],
            environment: vec![],
        }
    }

    /// A tokio runtime whose sockets are opened in a namespace.
    pub fn runtime(&self, ns: &str) -> Result<Runtime> {
        let namespace = Arc::new(File::open(self.path(ns))?);
        Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .on_thread_start(move || enter(&namespace).expect("the creator of a namespace can enter it"))
            .build()
            .context("failed to start a runtime")
    }

    /// Moves this thread, and everything that it spawns later, into a namespace.
    pub fn enter(&self, namespace: &str) -> Result<()> {
        enter(&File::open(self.path(namespace))?)
    }

    /// Cuts exactly these directions and restores all others. For each pair, packets from the first do not
    /// reach the second.
    pub fn cut(&self, directions: &[(String, String)]) -> Result<()> {
        for namespace in &self.namespaces {
            let mut rules = "flush set inet chaos cut".to_owned();
            for (from, _) in directions.iter().filter(|(_, to)| to == namespace) {
                rules += &format!("; add element inet chaos cut {{ {} }}", self.address(from));
            }
            self.nft(namespace, &rules)?;
        }
        Ok(())
    }

    fn nft(&self, namespace: &str, rules: &str) -> Result<()> {
        run("nsenter", &[&format!("--net={}", self.path(namespace)), "--", "nft", rules])
    }

    fn name(&self, namespace: &str) -> String {
        format!("{}{namespace}", self.prefix)
    }

    fn path(&self, namespace: &str) -> String {
        format!("/run/netns/{}", self.name(namespace))
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for namespace in self.namespaces.iter().map(String::as_str).chain([HUB]) {
            if let Err(error) = remove(&self.name(namespace)) {
                eprintln!("{error:#}");
            }
        }
    }
}

fn enter(namespace: &File) -> Result<()> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
        .context("failed to enter a network namespace (requires root)")
}

/// Kills the processes in a namespace and removes it.
fn remove(name: &str) -> Result<()> {
    let processes = run_for_output("ip", &["netns", "pids", name]).unwrap_or_default();
    let own = std::process::id();
    for process in processes.split_whitespace().filter_map(|text| text.parse::<i32>().ok()) {
        if let Some(pid) = Pid::from_raw(process).filter(|_| u32::try_from(process) != Ok(own)) {
            // The process may already have exited.
            kill_process(pid, Signal::KILL).ok();
        }
    }
    match run("ip", &["netns", "delete", name]) {
        // A concurrent run has already removed it.
        Err(_) if !Path::new("/run/netns").join(name).exists() => Ok(()),
        removed => removed,
    }
}

/// A tag that identifies this process in anything it would leave behind if killed. It includes the start
/// time, because PIDs are reused.
pub fn owner() -> Result<String> {
    let own = std::process::id();
    Ok(format!("{own}-{}", start_time(own).context("failed to read the process start time")?))
}

/// Whether the process whose `owner` tag starts `text` has exited. `None` if there is no such tag.
pub fn is_orphaned(text: &str) -> Option<bool> {
    let mut parts = text.split('-').map(|part| part.parse::<u64>().ok());
    let (owner, begun) = (u32::try_from(parts.next()??).ok()?, parts.next()??);
    Some(start_time(owner) != Some(begun))
}

/// Removes the networks of runs whose process no longer exists.
fn remove_leftovers() -> Result<()> {
    let Ok(names) = std::fs::read_dir("/run/netns") else { return Ok(()) };
    for name in names.flatten().filter_map(|entry| entry.file_name().into_string().ok()) {
        let Some(rest) = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix('-')) else { continue };
        if is_orphaned(rest) == Some(true) {
            eprintln!("removing {name}, left behind by a killed run");
            remove(&name)?;
        }
    }
    Ok(())
}

/// Start time of a process, in clock ticks since boot.
fn start_time(process: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The process name may contain anything, so count fields from its closing parenthesis. The start time is
    // the 20th.
    stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()
}

fn run(program: &str, arguments: &[&str]) -> Result<()> {
    run_for_output(program, arguments).map(drop)
}

fn run_for_output(program: &str, arguments: &[&str]) -> Result<String> {
    let output = Command::new(program).args(arguments).output().with_context(|| {
        format!("failed to run {program}: these tests need iproute2, nftables and util-linux (./dev setup)")
    })?;
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        bail!("{program} {} failed (requires root): {}", arguments.join(" "), error.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{
        net::{TcpListener, TcpStream},
        time::timeout,
    };

    use super::*;

    fn names(namespaces: &[&str]) -> Vec<String> {
        namespaces.iter().map(|namespace| (*namespace).to_owned()).collect()
    }

    #[test]
    fn one_way_cut_works_and_network_is_removed_on_drop_as_root() -> Result<()> {
        let network = Network::create(&names(&["a", "b"]))?;
        let (a, b) = (network.runtime("a")?, network.runtime("b")?);
        let address = (network.address("b"), 7);
        let listener = b.block_on(b.spawn(TcpListener::bind(address)))??;
        let connect_within = |time| {
            a.block_on(a.spawn(async move {
                timeout(time, TcpStream::connect(address)).await.is_ok_and(|done| done.is_ok())
            }))
        };
        // Packets may be delayed or lost just after a link comes up, so allow plenty of time.
        let reaches = || connect_within(Duration::from_secs(30));
        let connect = || connect_within(Duration::from_millis(300));
        ensure!(reaches()?, "both reach each other at first");
        network.cut(&[("a".to_owned(), "b".to_owned())])?;
        ensure!(!connect()?, "what a sends does not arrive");
        network.cut(&[("b".to_owned(), "a".to_owned())])?;
        ensure!(!connect()?, "the response of b does not arrive");
        network.cut(&[])?;
        ensure!(reaches()?, "it is healed");
        drop(listener);
        let path = network.path("a");
        drop(network);
        ensure!(!Path::new(&path).exists(), "{path} is still there");
        Ok(())
    }

    #[test]
    fn slow_link_delays_both_directions_as_root() -> Result<()> {
        let network = Network::create(&names(&["a", "b"]))?;
        let link = network.move_behind_link(&names(&["b"]))?;
        let (a, b) = (network.runtime("a")?, network.runtime("b")?);
        let address = (network.address("b"), 7);
        let _listener = b.block_on(b.spawn(TcpListener::bind(address)))??;
        let connect = || {
            let begin = std::time::Instant::now();
            a.block_on(a.spawn(TcpStream::connect(address)))??;
            anyhow::Ok(begin.elapsed())
        };
        // The first connection also waits for ARP.
        connect()?;
        link.set_delay(100)?;
        let round_trip = connect()?;
        ensure!(round_trip >= Duration::from_millis(200), "{round_trip:?}");
        Ok(())
    }

    #[test]
    fn leftovers_of_a_killed_run_are_removed_as_root() -> Result<()> {
        // Concurrent tests remove leftovers too, so the run must live until its namespace is set up.
        let mut killed = Command::new("cat").stdin(Stdio::piped()).spawn()?;
        let started = start_time(killed.id()).context("no start time")?;
        let left = format!("{PREFIX}-{}-{started}-0-left", killed.id());
        run("ip", &["netns", "add", &left])?;
        let mut sleeper = Command::new("ip").args(["netns", "exec", &left, "sleep", "600"]).spawn()?;
        let pid = sleeper.id().to_string();
        while !run_for_output("ip", &["netns", "pids", &left])?.split_whitespace().any(|found| found == pid) {
            std::thread::yield_now();
        }
        killed.kill()?;
        killed.wait()?;
        drop(Network::create(&[])?);
        ensure!(!sleeper.wait()?.success(), "its process was ended");
        ensure!(!Path::new("/run/netns").join(left).exists(), "its name is gone");
        Ok(())
    }
}
