//! Durable replacement of the small files that agents, nodes and the CLI keep their state in.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
};

/// The mode of a file that only its owner may read.
pub const PRIVATE: u32 = 0o600;
/// The mode of a file that every user may read.
pub const PUBLIC: u32 = 0o644;

/// Replaces a file. Readers see either the old or the new content, also after a power loss, and the new one
/// once this has returned.
///
/// A new file gets `mode`, whatever the umask, and an existing one keeps its owner and mode. Nothing is
/// written through a link, which the directory's owner could have placed for root. The error names the file.
pub fn replace(path: &Path, content: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    let mut replacement = Replacement::begin(path, mode)?;
    replacement.write(content.as_ref())?;
    replacement.finish()
}

/// [`replace`] for content that arrives in pieces. Dropping it leaves the file as it was.
#[derive(Debug)]
pub struct Replacement {
    file: File,
    staged: Staged,
}

/// The new file's name until it takes the place of `target`.
#[derive(Debug)]
struct Staged {
    target: PathBuf,
    is_renamed: bool,
}

impl Replacement {
    pub fn begin(path: &Path, mode: u32) -> io::Result<Self> {
        let staged = Staged { target: path.to_owned(), is_renamed: false };
        let file = stage(&staged.path(), path, mode).map_err(|error| staged.named(&error))?;
        Ok(Self { file, staged })
    }

    pub fn write(&mut self, content: &[u8]) -> io::Result<()> {
        self.file.write_all(content).map_err(|error| self.staged.named(&error))
    }

    pub fn finish(self) -> io::Result<()> {
        let Self { file, mut staged } = self;
        let renamed = file.sync_all().and_then(|()| fs::rename(staged.path(), &staged.target));
        staged.is_renamed = renamed.is_ok();
        renamed.and_then(|()| sync_directory(&staged.target)).map_err(|error| staged.named(&error))
    }
}

impl Staged {
    fn path(&self) -> PathBuf {
        self.target.with_added_extension("new")
    }

    fn named(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("failed to write {}: {error}", self.target.display()))
    }
}

impl Drop for Staged {
    /// On a full disk, the partial file would hold on to the last blocks.
    fn drop(&mut self) {
        if !self.is_renamed {
            fs::remove_file(self.path()).ok();
        }
    }
}

/// Makes the creation, renaming or removal of the file at `path` durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    // The parent of a bare file name is empty.
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or_else(|| Path::new(".")))?.sync_all()
}

fn stage(staged: &Path, path: &Path, mode: u32) -> io::Result<File> {
    // If a leftover cannot be removed, the next step reports that.
    fs::remove_file(staged).ok();
    let file = File::options().write(true).create_new(true).mode(PRIVATE).open(staged)?;
    let old = fs::metadata(path).ok();
    file.set_permissions(Permissions::from_mode(old.as_ref().map_or(mode, |old| old.mode() & 0o777)))?;
    let new = file.metadata()?;
    // The services may not call `chown`, and need not: they replace only their own files.
    if let Some(old) = old.filter(|old| (old.uid(), old.gid()) != (new.uid(), new.gid()))
        && new.uid() == 0
    {
        fchown(&file, Some(old.uid()), Some(old.gid()))?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn a_new_file_gets_the_mode_and_an_existing_one_keeps_its_own() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        replace(&path, "first", PUBLIC).unwrap();
        assert_eq!(mode(&path), PUBLIC);
        replace(&path, "second", PRIVATE).unwrap();
        assert_eq!((fs::read_to_string(&path).unwrap().as_str(), mode(&path)), ("second", PUBLIC));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn nothing_is_written_through_a_link() {
        let directory = tempfile::tempdir().unwrap();
        let [path, other] = ["state", "other"].map(|name| directory.path().join(name));
        fs::write(&other, "untouched").unwrap();
        std::os::unix::fs::symlink(&other, &path).unwrap();
        std::os::unix::fs::symlink(&other, path.with_added_extension("new")).unwrap();
        replace(&path, "new", PRIVATE).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(fs::read_to_string(&other).unwrap(), "untouched");
    }

    #[test]
    fn a_failure_names_the_file_and_leaves_nothing_behind() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        fs::create_dir(&path).unwrap();
        let error = replace(&path, "new", PRIVATE).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::IsADirectory);
        assert!(error.to_string().starts_with(&format!("failed to write {}: ", path.display())), "{error}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
