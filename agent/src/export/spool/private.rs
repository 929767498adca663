//! Makes the data directory private to the agent's user. The spool holds the requests of all users.

use std::{
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::Path,
};

use super::pending;

const SPOOL_DIRECTORIES: [&str; 2] = ["spool", pending::DIRECTORY];
/// Other directories that a dedicated data directory can have.
const OTHER_DIRECTORIES: [&str; 2] = ["replay", "lost+found"];

/// Creates the directories, and removes all access of group and others from them and their files.
pub(super) fn prepare(data_dir: &Path) -> io::Result<()> {
    for name in SPOOL_DIRECTORIES {
        let directory = data_dir.join(name);
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        restrict(&directory)?;
    }
    if is_dedicated(data_dir)? {
        return restrict(data_dir);
    }
    tracing::warn!(
        data_dir = %data_dir.display(),
        "data_dir is shared or belongs to another user, so only the spool in it was made private: give the \
         agent a directory of its own"
    );
    Ok(())
}

/// Changing the mode of a directory such as /tmp or /var/lib would break the host.
fn is_dedicated(data_dir: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        let is_known =
            SPOOL_DIRECTORIES.iter().chain(&OTHER_DIRECTORIES).any(|name| entry.file_name() == *name);
        if entry.file_type()?.is_dir() && !is_known {
            return Ok(false);
        }
    }
    let metadata = fs::metadata(data_dir)?;
    let is_sticky = metadata.mode() & 0o1000 != 0;
    Ok(!is_sticky && metadata.uid() == rustix::process::geteuid().as_raw())
}

fn restrict(directory: &Path) -> io::Result<()> {
    fs::set_permissions(directory, Permissions::from_mode(0o700))?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // This does not follow symbolic links. A running agent may delete a file meanwhile.
        let Ok(metadata) = entry.metadata() else { continue };
        // Files of other users, such as a mounted configuration, are covered by the directory's mode.
        let is_own = metadata.uid() == rustix::process::geteuid().as_raw();
        if metadata.is_file() && is_own && metadata.mode() & 0o077 != 0 {
            fs::set_permissions(entry.path(), Permissions::from_mode(metadata.mode() & 0o700))?;
        }
    }
    Ok(())
}
