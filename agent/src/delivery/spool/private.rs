//! Makes the data directory private to the agent's user, and refuses one that other users could have tampered
//! with. It holds the agent's key and the requests of all users.

use std::{
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::Path,
};

use rustix::process::{getegid, geteuid};

use super::pending;

const SPOOL_DIRECTORIES: [&str; 2] = ["spool", pending::DIRECTORY];
/// Other directories that a dedicated data directory can have.
const OTHER_DIRECTORIES: [&str; 3] = ["replay", "lost+found", crate::plugins::DIRECTORY];

/// Creates the directories, and removes all access of group and others from them and their files. Nothing in
/// the data directory can be trusted before this has succeeded.
pub fn prepare_data_dir(data_dir: &Path) -> io::Result<()> {
    create(data_dir)?;
    check_dedicated(data_dir)?;
    restrict(data_dir)?;
    for name in SPOOL_DIRECTORIES {
        let directory = data_dir.join(name);
        create(&directory)?;
        restrict(&directory)?;
    }
    Ok(())
}

fn create(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// Changing the mode of a directory such as /tmp or /var/lib would break the host.
fn check_dedicated(data_dir: &Path) -> io::Result<()> {
    let metadata = fs::metadata(data_dir)?;
    // It may be a symbolic link, which a trailing slash would follow.
    let link = fs::symlink_metadata(data_dir.components().as_path())?;
    if metadata.uid() != geteuid().as_raw() || !is_trusted(link.uid()) {
        return Err(refusal(data_dir, "belongs to another user"));
    }
    // A umask of 002 lets the user's own group write. `restrict` finds what its members have left.
    let others = if metadata.gid() == getegid().as_raw() { 0o002 } else { 0o022 };
    if metadata.mode() & others != 0 {
        return Err(refusal(data_dir, "is writable by other users"));
    }
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        let is_known =
            SPOOL_DIRECTORIES.iter().chain(&OTHER_DIRECTORIES).any(|name| entry.file_name() == *name);
        if entry.file_type()?.is_dir() && !is_known {
            return Err(refusal(&entry.path(), "is not one of the agent's directories"));
        }
    }
    Ok(())
}

fn restrict(directory: &Path) -> io::Result<()> {
    // This comes first, so that nobody can add an entry after the check.
    fs::set_permissions(directory, Permissions::from_mode(0o700))?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // This does not follow symbolic links. A running agent may delete a file meanwhile.
        let Ok(metadata) = entry.metadata() else { continue };
        if !is_trusted(metadata.uid()) {
            return Err(refusal(&entry.path(), "belongs to another user"));
        }
        // Files of root, such as a mounted configuration, are covered by the directory's mode.
        if metadata.is_file() && metadata.uid() == geteuid().as_raw() && metadata.mode() & 0o077 != 0 {
            fs::set_permissions(entry.path(), Permissions::from_mode(metadata.mode() & 0o700))?;
        }
    }
    Ok(())
}

fn is_trusted(uid: u32) -> bool {
    uid == 0 || uid == geteuid().as_raw()
}

fn refusal(path: &Path, problem: &str) -> io::Error {
    let advice = "set data_dir to a directory that only the agent uses, or to a new path for it to create";
    io::Error::new(io::ErrorKind::PermissionDenied, format!("{} {problem}: {advice}", path.display()))
}
