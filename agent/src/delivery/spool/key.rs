//! The agent's key: random bytes that nodes derive its identity from. Whoever has them can write as this
//! agent, so the file is private to the agent's user.

use std::{fmt, fs, io, path::Path};

use metaflow_wire::AGENT_KEY_BYTES;

const FILE: &str = "agent-key";

pub(super) struct Key([u8; AGENT_KEY_BYTES]);

impl Key {
    pub(super) fn load_or_generate(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(FILE);
        match fs::read(&path).map(Vec::try_into) {
            Ok(Ok(bytes)) => return Ok(Self(bytes)),
            Ok(Err(_)) => {
                tracing::warn!(path = %path.display(), "replacing a damaged key: the agent gets a new ID");
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Self::generate(data_dir)
    }

    /// Generates a key and makes it durable. After a crash the file has either the old or the new one.
    pub(super) fn generate(data_dir: &Path) -> io::Result<Self> {
        let random = ring::rand::generate(&ring::rand::SystemRandom::new());
        let key = Self(random.map_err(|_| io::Error::other("failed to get random bytes"))?.expose());
        metaflow_files::replace(&data_dir.join(FILE), key.0, metaflow_files::PRIVATE)?;
        Ok(key)
    }

    pub(super) fn expose(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("(hidden)")
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_key_is_private_and_only_replaced_if_it_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let (load, path) =
            (|| Key::load_or_generate(directory.path()).unwrap().0, directory.path().join(FILE));
        let first = load();
        assert_eq!(load(), first);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        fs::write(&path, &first[..7]).unwrap();
        let second = load();
        assert!(second != first && load() == second);
    }
}
