//! Where an engine's backups go: `store.backups`, or `metaflow store --backups`.

use std::{fmt, path::PathBuf, str::FromStr};

use serde::Deserialize;

/// A directory, or `s3://BUCKET/PREFIX`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum BackupTarget {
    Directory(PathBuf),
    /// `BUCKET/` or `BUCKET/PREFIX/`.
    Bucket(String),
}

impl FromStr for BackupTarget {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let Some(path) = text.strip_prefix("s3://").map(|path| path.trim_end_matches('/')) else {
            let directory = text.starts_with('/').then(|| Self::Directory(text.into()));
            return directory.ok_or("expected an absolute path, or s3://BUCKET/PREFIX");
        };
        let is_plain = |part: &str| {
            part.starts_with(|it: char| it.is_ascii_alphanumeric())
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        let bucket = path.split('/').all(is_plain).then(|| Self::Bucket(format!("{path}/")));
        bucket.ok_or("expected s3://BUCKET/PREFIX, with only letters, digits, and - _ . /")
    }
}

impl fmt::Display for BackupTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::Bucket(path) => write!(f, "s3://{path}"),
        }
    }
}

impl TryFrom<String> for BackupTarget {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_absolute_paths_or_buckets_without_credentials() {
        assert_eq!("s3://b/eu/".parse(), Ok(BackupTarget::Bucket("b/eu/".to_owned())));
        assert_eq!("/mnt/b".parse(), Ok(BackupTarget::Directory("/mnt/b".into())));
        for text in ["", "backups", "https://s3/b", "s3://", "s3://key:secret@b", "s3://b/../c", "s3://b//c"]
        {
            assert!(text.parse::<BackupTarget>().is_err(), "{text}");
        }
    }
}
