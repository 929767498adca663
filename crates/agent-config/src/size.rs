//! Sizes in configuration files, such as `64 MiB`.

use std::{fmt, str::FromStr};

use bytesize::ByteSize;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

/// A number of bytes, written as `512 KiB`, `1.5GiB`, `2 MB` or a plain number. It is displayed exactly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

const UNITS: [(&str, u64); 5] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a valid size; expected something like \"64 MiB\"")]
pub struct ParseSizeError(String);

impl Size {
    /// The size in the largest unit that fits, such as `64 MiB` or `1.5 GiB`.
    pub fn rounded(self) -> String {
        let unit = UNITS.iter().find(|(_, unit)| self.0 >= *unit).map_or(1, |(_, unit)| *unit);
        if self.0.is_multiple_of(unit) { self.to_string() } else { ByteSize(self.0).to_string() }
    }
}

impl FromStr for Size {
    type Err = ParseSizeError;

    fn from_str(text: &str) -> Result<Self, ParseSizeError> {
        let trimmed = text.trim();
        // The unit must end in `B`, because `5m` is a duration. `bytesize` saturates on overflow.
        let has_unit = trimmed.ends_with(|last: char| last.is_ascii_digit() || matches!(last, 'B' | 'b'));
        let size = trimmed.parse::<ByteSize>().ok().filter(|size| has_unit && size.0 < u64::MAX);
        size.map(|size| Self(size.0)).ok_or_else(|| ParseSizeError(text.to_owned()))
    }
}

impl fmt::Display for Size {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = UNITS.iter().find(|(_, unit)| self.0 >= *unit && self.0.is_multiple_of(*unit));
        let (name, unit) = unit.unwrap_or(&("B", 1));
        write!(formatter, "{} {name}", self.0 / unit)
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "expected a size such as \"64 MiB\" or a number of bytes")]
        enum Form {
            Number(u64),
            Text(String),
        }
        match Form::deserialize(deserializer)? {
            Form::Number(bytes) => Ok(Self(bytes)),
            Form::Text(text) => text.parse().map_err(D::Error::custom),
        }
    }
}

impl Serialize for Size {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
