//! A small disk for tests to fill up: a tmpfs, which needs root to mount and is unmounted when the test ends.
//! The mount's name identifies the test's process, so that later tests can clean up after killed ones.

use std::{
    fs::File,
    io::{ErrorKind, Write as _},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};

use crate::network;

const PREFIX: &str = "metaflow-test-";

/// A mounted tmpfs, unmounted on drop.
pub struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    /// Creates the directory `path` and mounts the disk there.
    pub fn mount(path: &Path, bytes: u64) -> Result<Self> {
        remove_leftovers()?;
        std::fs::create_dir_all(path)?;
        let name = format!("{PREFIX}{}", network::owner()?);
        let output = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={bytes},mode=0700"), &name])
            .arg(path)
            .output()
            .context("failed to run mount")?;
        ensure!(
            output.status.success(),
            "failed to mount a tmpfs at {} (this test needs root): {}",
            path.display(),
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(Self { path: path.to_owned() })
    }

    /// Fills the disk until only `leave` bytes are free. Space that other files free later stays free.
    pub fn fill(&self, leave: u64) -> Result<()> {
        let mut file = File::options().create(true).append(true).open(self.filler())?;
        let zeros = vec![0_u8; 1 << 20];
        loop {
            let status = rustix::fs::statvfs(&self.path).context("failed to query free disk space")?;
            let free = (status.f_bavail * status.f_frsize).saturating_sub(leave);
            let size = usize::try_from(free).unwrap_or(usize::MAX).min(zeros.len());
            if size == 0 {
                return Ok(());
            }
            match file.write_all(&zeros[..size]) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(()),
                Err(error) => return Err(error).context("failed to fill the disk"),
            }
        }
    }

    /// Frees the space that `fill` took.
    pub fn empty(&self) -> Result<()> {
        std::fs::remove_file(self.filler()).context("failed to empty the disk")
    }

    fn filler(&self) -> PathBuf {
        self.path.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if !unmount(&self.path) {
            eprintln!("failed to unmount {}", self.path.display());
        }
    }
}

/// Unmounts the disks of tests whose process no longer exists.
fn remove_leftovers() -> Result<()> {
    let mounts = std::fs::read_to_string("/proc/self/mounts")?;
    for line in mounts.lines() {
        let mut words = line.split(' ');
        let (Some(name), Some(path)) = (words.next(), words.next()) else { continue };
        let owner = name.strip_prefix(PREFIX);
        if owner.and_then(network::is_orphaned) == Some(true) {
            eprintln!("unmounting {path}, left behind by a killed test");
            // This may fail if a concurrent test has already unmounted it.
            unmount(Path::new(path));
        }
    }
    Ok(())
}

/// Unmounts lazily, because a process that is still exiting may keep the disk busy for a moment.
fn unmount(path: &Path) -> bool {
    Command::new("umount").arg("--lazy").arg(path).status().is_ok_and(|status| status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_of_a_killed_test_is_unmounted_by_the_next_as_root() -> Result<()> {
        let dir = tempfile::tempdir()?;
        // No process 1 has start time 0, since none starts before boot.
        let left = dir.path().join("left");
        std::fs::create_dir(&left)?;
        let name = format!("{PREFIX}1-0");
        let mounted = Command::new("mount").args(["-t", "tmpfs", &name]).arg(&left).status()?;
        ensure!(mounted.success(), "this test needs root");
        let disk = SmallDisk::mount(&dir.path().join("own"), 1 << 20)?;
        let mounts = std::fs::read_to_string("/proc/self/mounts")?;
        ensure!(!mounts.contains(&left.display().to_string()), "{mounts}");
        // The disk of a running test stays mounted.
        let _other = SmallDisk::mount(&dir.path().join("other"), 1 << 20)?;
        disk.fill(0)?;
        disk.empty()
    }
}
