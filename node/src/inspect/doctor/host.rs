//! Checks on the machine: disk, open files, certificates and the tokens file.

use std::{
    fs::File,
    io::Write as _,
    path::Path,
    time::{Duration, Instant},
};

use rustix::process::{Resource, getrlimit};

use super::{Check, rules};
use crate::auth::tokens::Tokens;
use crate::clock;
use crate::config::{self, Config};

/// Number of synced writes from which the median is taken.
const SYNCS: usize = 5;

/// Checks the free space and sync latency of the data directory's disk.
pub(super) async fn disk(config: &Config) -> Vec<Check> {
    let (directory, wanted) = (config.data_dir.clone(), config.wal.size_max.0);
    let measuring = tokio::task::spawn_blocking(move || {
        let space = match rustix::fs::statvfs(&directory) {
            Ok(stat) => {
                let size = stat.f_frsize;
                rules::space(stat.f_bavail * size, stat.f_blocks * size, wanted)
            }
            Err(error) => disk_failure("disk space", &directory, &error.into()),
        };
        let sync = match sync_median(&directory) {
            Ok(median) => rules::fsync(median),
            Err(error) => disk_failure("disk sync", &directory, &error),
        };
        vec![space, sync]
    });
    measuring.await.unwrap_or_else(|error| {
        vec![Check::fail("disk space", error.to_string(), "check the node's log output")]
    })
}

/// Reports a tokens file that is missing or invalid.
pub(super) fn tokens_file(config: &Config) -> Option<Check> {
    let error = anyhow::Error::from(Tokens::load(config.http.tokens_file.clone()?).err()?);
    let advice = "correct the file: until then, its tokens are refused and the node cannot restart";
    Some(Check::fail("tokens file", format!("{error:#}"), advice))
}

fn disk_failure(check: &'static str, directory: &Path, error: &std::io::Error) -> Check {
    let found = format!("{} cannot be used: {error}", directory.display());
    Check::fail(
        check,
        found,
        "check that the disk is mounted, has free space and is writable by the node's user",
    )
}

/// Writes and syncs a small file several times, and returns the median latency.
fn sync_median(directory: &Path) -> std::io::Result<Duration> {
    let path = directory.join("doctor-probe");
    let mut times = Vec::with_capacity(SYNCS);
    let written = (|| {
        let mut file = File::create(&path)?;
        for _ in 0..SYNCS {
            let begin = Instant::now();
            file.write_all(&[0; 4096])?;
            file.sync_data()?;
            times.push(begin.elapsed());
        }
        Ok(())
    })();
    std::fs::remove_file(&path)?;
    times.sort_unstable();
    written.map(|()| times.get(SYNCS / 2).copied().unwrap_or_default())
}

/// Compares the number of open files with its limit.
pub(super) fn files(config: &Config) -> Check {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let open = std::fs::read_dir("/proc/self/fd").map_or(0, |files| files.count() as u64);
    let connections = config.grpc.connections_max.get() + config.http.connections_max.get();
    rules::files(limit, open, connections as u64)
}

/// Checks when the node's certificate and the client CA expire.
pub(super) fn certificates(config: &Config) -> Vec<Check> {
    let now = u64::from(clock::seconds());
    match config.tls.grpc() {
        Err(error) => {
            let advice = "replace the files with a readable certificate and its key: the node cannot restart \
                 with them";
            vec![Check::fail("certificate", format!("{error:#}"), advice)]
        }
        Ok(Some(tls)) => {
            let mut checks = vec![rules::certificate("tls.certificate", tls.certificate_expiry(), now)];
            let authority = tls.client_ca_expiry();
            checks.extend(authority.map(|end| rules::certificate("tls.client_ca", end, now)));
            checks
        }
        Ok(None) => {
            let open: Vec<_> = [("grpc.listen", config.grpc.listen), ("http.listen", config.http.listen)]
                .into_iter()
                .filter(|(_, address)| !config::is_local(*address))
                .map(|(setting, _)| setting)
                .collect();
            if open.is_empty() {
                return vec![Check::ok("certificate", "not needed: all sockets are on loopback")];
            }
            let found =
                format!("none, and {} is reachable from other machines without TLS", open.join(" and "));
            let advice = "set tls.certificate and tls.key (metaflow ctl cert bootstrap creates them)";
            vec![Check::warn("certificate", found, advice)]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_probe_leaves_no_file_behind() {
        let directory = tempfile::tempdir().unwrap();
        assert!(sync_median(directory.path()).unwrap() > Duration::ZERO);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
        sync_median(&directory.path().join("missing")).unwrap_err();
    }
}
