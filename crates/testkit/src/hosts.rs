//! Simulated hosts for tests, each with its own network, PID and UTS namespaces, so that agents on one
//! machine see what they would on several. Needs root.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
};

use anyhow::{Context as _, Result, bail};

use crate::{
    network::Network,
    process::{binary, tail},
};

/// Command prefix for running in the network namespace of the host's container.
pub const CONTAINER: &str = "nsenter --net=/proc/$(cat container)/ns/net";

/// A shell that runs as the host's init process. All of the host's processes die with it.
pub struct Host {
    /// The binary that `start_agent` runs.
    pub agent_program: PathBuf,
    dir: PathBuf,
    shell: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Host {
    /// Starts a host in the network namespace `name`, which also becomes its host name.
    pub fn start(network: &Network, name: &str, dir: &Path) -> Result<Self> {
        let dir = dir.join(name);
        std::fs::create_dir_all(&dir)?;
        let namespace = network.namespace(name);
        let (first, rest) =
            namespace.enter.split_first().context("the host needs its own network namespace")?;
        let mut shell = Command::new(first)
            .args(rest)
            .args(["unshare", "--uts", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh"])
            .current_dir(&dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let input = shell.stdin.take().context("no stdin")?;
        let output = BufReader::new(shell.stdout.take().context("no stdout")?);
        let mut host = Self { agent_program: binary("metaflow-agent"), dir, shell, input, output };
        host.run(&format!("hostname {name}"))?;
        Ok(host)
    }

    /// Runs a shell command in the host's directory and returns its output.
    pub fn run(&mut self, line: &str) -> Result<String> {
        const END: &str = "ended with ";
        writeln!(self.input, "{line}\nprintf '\\n{END}%s\\n' $?")?;
        let mut printed = String::new();
        loop {
            let begin = printed.len();
            if self.output.read_line(&mut printed)? == 0 {
                bail!("{line}: the host has exited");
            }
            if let Some(status) = printed[begin..].strip_prefix(END) {
                let is_fine = status.trim() == "0";
                printed.truncate(begin);
                let printed = printed.trim_end().to_owned();
                return if is_fine { Ok(printed) } else { bail!("{line}: {printed}") };
            }
        }
    }

    /// Starts a background program. Its output goes to the file `log` in the host's directory.
    pub fn spawn(&mut self, line: &str) -> Result<()> {
        self.run(&format!("{line} >>log 2>&1 </dev/null &")).map(drop)
    }

    /// Starts an agent with packet capture only. With eBPF it would see the processes of all hosts, since
    /// they share a kernel. Its PID is in the shell variable `$agent`.
    pub fn start_agent(&mut self, machine_id: &str, servers: &[String], more: &str) -> Result<()> {
        let dir = self.dir.display();
        let text = format!(
            "servers = {servers:?}\nmachine_id = {machine_id:?}\ndata_dir = \"{dir}/data\"\ninsecure = \
             true\nebpf.enabled = \"off\"\n{more}\n"
        );
        std::fs::write(self.dir.join("agent.toml"), text)?;
        self.spawn(&format!("{} --config agent.toml", self.agent_program.display()))?;
        self.run("agent=$!").map(drop)
    }

    /// Adds a container: a separate network namespace behind a bridge, with masquerading by the host. Prefix
    /// commands with [`CONTAINER`] to run them in it.
    pub fn add_container(&mut self) -> Result<()> {
        for line in [
            "unshare --net sleep infinity & echo $! >container",
            "while [ /proc/$(cat container)/ns/net -ef /proc/$$/ns/net ]; do :; done",
            "echo 1 >/proc/sys/net/ipv4/ip_forward",
            "ip link add bridge0 type bridge && ip address add 172.17.0.1/24 dev bridge0",
            "ip link add veth0 type veth peer name eth0 netns $(cat container)",
            "ip link set veth0 master bridge0 up && ip link set bridge0 up",
            "nft add table ip nat",
            "nft 'add chain ip nat sending { type nat hook postrouting priority 100; }'",
            "nft 'add rule ip nat sending ip saddr 172.17.0.0/24 oifname eth0 masquerade'",
            "nft 'add chain ip nat coming { type nat hook prerouting priority -100; }'",
        ] {
            self.run(line)?;
        }
        for line in [
            "ip address add 172.17.0.2/24 dev eth0",
            "ip link set eth0 up",
            "ip route add default via 172.17.0.1",
        ] {
            self.run(&format!("{CONTAINER} {line}"))?;
        }
        Ok(())
    }

    /// Adds a DNAT rule from one address and port to another.
    pub fn forward(&mut self, from: (Ipv4Addr, u16), to: (Ipv4Addr, u16)) -> Result<()> {
        let ((ip, port), (to_ip, to_port)) = (from, to);
        let rule = format!("ip daddr {ip} tcp dport {port} dnat to {to_ip}:{to_port}");
        self.run(&format!("nft 'add rule ip nat coming {rule}'")).map(drop)
    }

    /// Starts nginx, responding to every request on this port. `namespace` is empty or [`CONTAINER`].
    pub fn start_nginx(&mut self, namespace: &str, port: u16) -> Result<()> {
        self.start_nginx_at(namespace, &[port])
    }

    /// Like `start_nginx`, on several ports.
    pub fn start_nginx_at(&mut self, namespace: &str, ports: &[u16]) -> Result<()> {
        let listen: String = ports.iter().map(|port| format!("listen {port}; ")).collect();
        let text = format!(
            "pid nginx.pid; daemon off; error_log stderr; events {{}}\nhttp {{ access_log access.log; \
             client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; scgi_temp_path tmp; \
             uwsgi_temp_path tmp; keepalive_timeout 1h; client_header_timeout 1h; \
             server {{ {listen}location / {{ return 200 fine; }} }} }}\n"
        );
        std::fs::write(self.dir.join("nginx.conf"), text)?;
        self.spawn(&format!("{namespace} nginx -p $PWD -c nginx.conf"))
    }

    /// The last lines that the host's programs printed.
    pub fn log(&self) -> String {
        tail(&self.dir.join("log"))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.shell.kill().ok();
        self.shell.wait().ok();
    }
}
