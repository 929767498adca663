//! Query errors, with a message, a position and a hint.

/// A 1-based position in the query text. Columns count characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    pub line: u64,
    pub column: u64,
}

impl Position {
    /// For what does not come from query text, or from any particular part of it.
    pub const NONE: Self = Self { line: 0, column: 0 };
}

/// Why a query was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    pub message: String,
    pub position: Position,
    /// How to fix the query. Empty if there is nothing to add to the message.
    pub hint: String,
}

/// ClickHouse's codes for mistakes that only it can find, such as wrong argument types. It reports a wrong
/// number of arguments to `substring` or `trim` as a syntax error.
const ENGINE_CODES: &[u32] = &[
    6, 20, 26, 27, 34, 35, 36, 38, 41, 42, 43, 44, 53, 59, 62, 69, 70, 72, 125, 131, 133, 135, 153, 184, 190,
    215, 349, 386, 395, 403, 475, 675, 676,
];

impl Error {
    /// Translates an error from ClickHouse. Returns `None` unless the query is at fault.
    pub fn from_engine(code: u32, message: &str) -> Option<Self> {
        let reason = message.split_once("DB::Exception: ").map_or(message, |(_, reason)| reason);
        // What follows quotes the generated statement, which the user has never seen.
        let ends = [
            " In scope ",
            ": while executing ",
            ": While ",
            " In query ",
            ": failed at position",
            "\n",
            " (version ",
        ];
        let end = ends.iter().filter_map(|end| reason.find(end)).min().unwrap_or(reason.len());
        let reason: String = reason[..end].trim_end_matches(['.', ':']).chars().take(300).collect();
        ENGINE_CODES.contains(&code).then(|| {
            Self::new(format!("ClickHouse rejected the query: {reason}"))
                .hint("check the arguments of functions and the types of compared values")
        })
    }

    /// For an error in SQL that the user did not write.
    pub fn unplaced(self) -> Self {
        Self { position: Position::NONE, ..self }
    }

    pub fn new(message: impl Into<String>) -> Self {
        Self::at(Position::NONE, message)
    }

    pub(crate) fn at(position: impl Into<Position>, message: impl Into<String>) -> Self {
        Self { message: message.into(), position: position.into(), hint: String::new() }
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)?;
        if self.position != Position::NONE {
            write!(f, " (line {}, column {})", self.position.line, self.position.column)?;
        }
        if !self.hint.is_empty() {
            write!(f, "; {}", self.hint)?;
        }
        Ok(())
    }
}

impl std::error::Error for Error {}

/// Truncates a possibly long string for use in a message.
pub(crate) fn clip(text: &str) -> String {
    const CHARS_MAX: usize = 80;
    let mut clipped: String = text.chars().take(CHARS_MAX).collect();
    if clipped.len() < text.len() {
        clipped.push_str("...");
    }
    clipped
}

/// A hint that suggests the known name closest to `name`, or `otherwise` if none is close.
pub(crate) fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>, otherwise: &str) -> String {
    let name: String = name.to_lowercase().chars().take(64).collect();
    let best = known
        .map(|candidate| (strsim::levenshtein(&name, &candidate.to_lowercase()), candidate))
        .min_by_key(|(distance, _)| *distance);
    match best {
        // At most a third of the characters may differ; beyond that it is a different word.
        Some((distance, candidate)) if distance * 3 <= name.chars().count() => {
            format!("did you mean {candidate}?")
        }
        _ => otherwise.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_similar_names() {
        let known = ["request", "response", "rrt"];
        assert_eq!(nearest("reqest", known.into_iter(), "SHOW METRICS"), "did you mean request?");
        assert_eq!(nearest("xyz", known.into_iter(), "SHOW METRICS"), "SHOW METRICS");
    }
}
