//! Starts the embedded engine once: picks ports, writes the password and configuration, spawns the process
//! and waits for it to respond.

use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    process::{Child, ChildStdin, Command},
    time::Instant,
};

use super::damage;
use super::{Backups, Config, Passwords, config, port::Ports};
use crate::{Credentials, Error, Servers, process::DIRECTORY_IN_USE};

/// Random bytes in a password.
const PASSWORD_BYTES: usize = 16;
/// Allows for the current password, and previous or upcoming ones.
const PASSWORDS_MAX: usize = 4;
/// The environment variables that the engine inherits. Its users can read its environment.
const INHERITED: [&str; 2] = ["LD_LIBRARY_PATH", "TZ"];
/// The engine responds 0.2-0.5 s after it starts.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Retry interval while waiting for an exiting engine to release the directory.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// An engine that is still working gets this many further timeouts.
const EXTENSIONS_MAX: u32 = 30;

/// How long to wait for an engine to start. One with many parts, or on a busy machine, needs minutes, and
/// would never get further if it were restarted.
struct Patience {
    deadline: Instant,
    timeout: Duration,
    extensions: u32,
    /// The engine's CPU time at the last deadline.
    ticks: u64,
}

impl Patience {
    fn new(deadline: Instant, timeout: Duration) -> Self {
        Self { deadline, timeout, extensions: 0, ticks: 0 }
    }

    fn lasts(&mut self, now: Instant, cpu_ticks: impl FnOnce() -> Option<u64>) -> bool {
        if now < self.deadline {
            return true;
        }
        let ticks = cpu_ticks().unwrap_or(0);
        // A tick is 10 ms, so this is 1% of a core, which an idle engine stays below.
        let is_working = ticks > std::mem::replace(&mut self.ticks, ticks) + self.timeout.as_secs();
        (self.deadline, self.extensions) = (now + self.timeout, self.extensions + 1);
        is_working && self.extensions <= EXTENSIONS_MAX
    }
}

/// The user and system time of a process, from fields 14 and 15 in `proc_pid_stat(5)`.
fn cpu_ticks(pid: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields = stat.rsplit_once(')')?.1.split_whitespace();
    fields.skip(11).take(2).map(|field| field.parse::<u64>().ok()).sum()
}

pub(super) struct Started {
    pub(super) child: Child,
    /// The engine exits when this is dropped. Kept outside the child, because waiting on a child closes its
    /// stdin.
    pub(super) lifeline: Option<ChildStdin>,
    pub(super) servers: Servers,
}

pub(super) fn log_path(dir: &Path) -> PathBuf {
    dir.join("log/engine.log")
}

fn output_path(dir: &Path) -> PathBuf {
    dir.join("engine.out")
}

/// Starts the engine and waits for its first response. First waits for any previous engine in the directory
/// to exit.
pub(super) async fn start(config: &Config, passwords: &Passwords, ports: &Ports) -> Result<Started, Error> {
    let deadline = Instant::now() + config.startup_timeout;
    loop {
        match attempt(config, passwords, ports, deadline).await? {
            Some(started) => return Ok(started),
            None if Instant::now() + LOCK_RETRY_INTERVAL >= deadline => {
                return Err(Error(format!(
                    "another engine is using {} and did not exit within {:?}: stop the other node, or give \
                     this one a different directory",
                    config.dir.display(),
                    config.startup_timeout
                )));
            }
            None => tokio::time::sleep(LOCK_RETRY_INTERVAL).await,
        }
    }
}

/// Returns `None` if another engine is using the directory.
async fn attempt(
    config: &Config,
    passwords: &Passwords,
    ports: &Ports,
    deadline: Instant,
) -> Result<Option<Started>, Error> {
    let Config { executable, library, dir, startup_timeout, .. } = config;
    let setup = |what: &str, error: std::io::Error| {
        Error(format!("failed to {what} of the embedded engine in {}: {error}", dir.display()))
    };
    // Check the lock before writing any files, so that a running engine's password is not overwritten.
    if dir_is_in_use(dir).map_err(|error| setup("open the lock", error))? {
        return Ok(None);
    }
    let (http_port, native_port) = (ports.http.number, ports.native.as_ref().map(|port| port.number));
    config::write(config, passwords).map_err(|error| setup("write the configuration", error))?;
    let output = File::create(output_path(dir)).map_err(|error| setup("open the output file", error))?;
    let errors = output.try_clone().map_err(|error| setup("open the output file", error))?;
    let mut child = Command::new(executable)
        .arg("store-engine")
        .arg("--library")
        .arg(library)
        .arg("--data")
        .arg(dir)
        .args(["--http-port", &http_port.to_string()])
        .args(native_port.map(|port| format!("--native-port={port}")))
        .args(config.peering.iter().map(|it| format!("--url={}", it.url)))
        .args(config.peering.iter().map(|it| format!("--tunnel-port={}", it.tunnel_port)))
        .args(config.backups.iter().map(|backups| match backups {
            Backups::Directory(path) => format!("--backup-directory={}", path.display()),
            Backups::Bucket { port, .. } => format!("--backup-port={port}"),
        }))
        .env_clear()
        .envs(INHERITED.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))))
        .stdin(Stdio::piped())
        .stdout(output)
        .stderr(errors)
        // Keep Ctrl-C away from the engine: the node needs it until the last row is stored.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| setup(&format!("start the process {}", executable.display()), error))?;
    let (lifeline, mut patience) = (child.stdin.take(), Patience::new(deadline, *startup_timeout));
    while patience.lasts(Instant::now(), || child.id().and_then(cpu_ticks)) {
        if let Some(status) = child.try_wait().map_err(|error| setup("wait for the process", error))? {
            if status.code() == Some(DIRECTORY_IN_USE.into()) {
                return Ok(None);
            }
            let output = last_lines(&output_path(dir));
            let advice = damage::explain_definition(&dir.join("data"), &output);
            let advice = advice.map(|advice| format!("{advice}; ")).unwrap_or_default();
            return Err(Error(format!(
                "{advice}the embedded engine ended at its start ({status}): {output}"
            )));
        }
        if is_ready(http_port).await {
            return Ok(Some(Started { child, lifeline, servers: servers(http_port, passwords) }));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Error(format!(
        "the embedded engine did not respond within {startup_timeout:?}, and makes no progress: see {}",
        log_path(dir).display()
    )))
}

fn servers(http_port: u16, passwords: &Passwords) -> Servers {
    Servers {
        urls: vec![format!("http://127.0.0.1:{http_port}")],
        user: config::USER.to_owned(),
        password: passwords.writer[0].clone(),
        reader: Some(Credentials {
            user: config::QUERY_USER.to_owned(),
            password: passwords.reader[0].clone(),
        }),
        internal_replication: false,
        compress: false,
    }
}

fn dir_is_in_use(dir: &Path) -> std::io::Result<bool> {
    match File::create(dir.join("engine.lock"))?.try_lock() {
        Ok(()) => Ok(false),
        Err(std::fs::TryLockError::WouldBlock) => Ok(true),
        Err(std::fs::TryLockError::Error(error)) => Err(error),
    }
}

/// Keeps passwords in `file`: those in `given`, or else one of 128 random bits. A damaged password is
/// replaced: no data depends on it.
pub(super) fn passwords(file: &Path, given: Option<&Path>) -> Result<Vec<String>, Error> {
    let kept = match given {
        Some(given) => {
            let passwords = read_given(given)?;
            config::write_private(file, &(passwords.join("\n") + "\n")).map(|()| passwords)
        }
        None => read_or_create(file),
    };
    kept.map_err(|error| {
        Error(format!(
            "failed to keep a password for the engine in {}: {error}; fix the file or delete it, which loses \
             no data",
            file.display()
        ))
    })
}

fn read_given(file: &Path) -> Result<Vec<String>, Error> {
    let failed = |reason| Error(format!("failed to read a password from {}: {reason}", file.display()));
    let bytes = std::fs::read(file).map_err(|error| failed(error.to_string()))?;
    parse_passwords(&bytes).ok_or_else(|| {
        let length = 2 * PASSWORD_BYTES;
        failed(format!(
            "it needs at least {length} characters and no spaces, on each of at most {PASSWORDS_MAX} lines: \
             use `openssl rand -hex 32`"
        ))
    })
}

fn parse_passwords(bytes: &[u8]) -> Option<Vec<String>> {
    let lines = str::from_utf8(bytes).ok()?.lines().map(str::trim_ascii).filter(|line| !line.is_empty());
    let passwords = Vec::from_iter(lines.map(str::to_owned));
    let is_valid =
        |it: &String| it.len() >= 2 * PASSWORD_BYTES && it.bytes().all(|byte| byte.is_ascii_graphic());
    ((1..=PASSWORDS_MAX).contains(&passwords.len()) && passwords.iter().all(is_valid)).then_some(passwords)
}

fn read_or_create(file: &Path) -> std::io::Result<Vec<String>> {
    match std::fs::read(file) {
        Ok(bytes) => {
            if let Some(passwords) = parse_passwords(&bytes) {
                return Ok(passwords);
            }
            tracing::warn!(
                file = %file.display(),
                "replacing a damaged engine password; no data is lost, but other nodes that read this file \
                 must be restarted"
            );
        }
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        Err(_) => {}
    }
    let mut random = [0; PASSWORD_BYTES];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    let password = config::hex(&random);
    config::write_private(file, &format!("{password}\n"))?;
    Ok(vec![password])
}

/// Whether the engine reports that it is ready.
async fn is_ready(port: u16) -> bool {
    let request = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(b"GET /ping HTTP/1.0\r\n\r\n").await?;
        let mut response = [0; 512];
        let mut length = 0;
        while length < response.len() {
            match stream.read(&mut response[length..]).await? {
                0 => break,
                more => length += more,
            }
        }
        std::io::Result::Ok(
            response[..length].starts_with(b"HTTP/1.") && response[..length].ends_with(b"Ok.\n"),
        )
    };
    tokio::time::timeout(Duration::from_secs(1), request)
        .await
        .is_ok_and(|response| response.unwrap_or(false))
}

fn last_lines(path: &Path) -> String {
    let text = std::fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<_> =
        text.lines().filter(|line| !line.is_empty() && !line.starts_with("Logging ")).collect();
    lines[lines.len().saturating_sub(3)..].join(" / ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_engine_is_awaited_while_it_works() {
        let (start, minute) = (Instant::now(), Duration::from_secs(60));
        let minutes = |ticks: fn(u64) -> u64| {
            let mut patience = Patience::new(start + minute, minute);
            (1..100).find(|at| !patience.lasts(start + minute * *at, || Some(ticks((*at).into()))))
        };
        assert_eq!(minutes(|_| 0), Some(1));
        assert_eq!(minutes(|at| 600 * at.min(4) + 30 * at), Some(5));
        assert_eq!(minutes(|at| 6_000 * at), Some(EXTENSIONS_MAX + 1));
        assert!(cpu_ticks(std::process::id()).is_some());
    }
}
