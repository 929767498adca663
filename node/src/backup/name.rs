//! The names of backups, which are their paths. Each chain is one directory, so it can be deleted as a whole.

use std::{
    fmt,
    str::FromStr,
    time::{Duration, UNIX_EPOCH},
};

/// Stands for the region of a cluster that has none.
const NO_REGION: &str = "metaflow";

/// `REGION-CHAIN/TIME`, such as `eu-2027-01-03T020000Z/2027-01-05T020000Z`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Name {
    pub(super) region: String,
    /// When the full backup began, in Unix seconds.
    pub(super) chain: u32,
    pub(super) time: u32,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Some file systems allow no colons.
        let [chain, time] = [self.chain, self.time].map(|seconds| {
            let time = UNIX_EPOCH + Duration::from_secs(seconds.into());
            humantime::format_rfc3339_seconds(time).to_string().replace(':', "")
        });
        write!(f, "{}-{chain}/{time}", if self.region.is_empty() { NO_REGION } else { &self.region })
    }
}

impl FromStr for Name {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (directory, time) = text.trim_end_matches('/').split_once('/')?;
            let (region, chain) = directory.split_at_checked(directory.len().checked_sub(time.len())?)?;
            let region = region.strip_suffix('-')?.to_owned();
            Some(Self { region, chain: seconds(chain)?, time: seconds(time)? })
        };
        parse().ok_or(
            "expected the path of a backup within the backup location, such as \
             metaflow-2027-01-03T020000Z/2027-01-05T020000Z",
        )
    }
}

fn seconds(text: &str) -> Option<u32> {
    let text = format!("{}:{}:{}", text.get(..13)?, text.get(13..15)?, text.get(15..)?);
    humantime::parse_rfc3339(&text).ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_paths_and_nothing_else_is_a_name() {
        let name = Name { region: "eu-west".to_owned(), chain: 1_800_000_000, time: 1_800_000_061 };
        assert_eq!(name.to_string(), "eu-west-2027-01-15T080000Z/2027-01-15T080101Z");
        assert_eq!(format!("{name}/").parse(), Ok(name.clone()));
        for text in ["", "/", "backup.tar.zst", "eu-2027-01-15T080000Z", &format!("../{name}"), "é/é"] {
            assert!(text.parse::<Name>().is_err(), "{text}");
        }
    }
}
