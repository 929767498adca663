//! Patterns such as `<ip> - <_> "<method> <path>"`, for the `pattern` parser and the `|>` filter.

/// Literal text with holes.
#[derive(Debug)]
pub(crate) struct Pattern {
    prefix: String,
    /// The name of each hole, and the text after it, which only the last one may lack.
    holes: Vec<(String, String)>,
}

const UNNAMED: &str = "_";

pub(crate) fn is_capture_name(name: &str) -> bool {
    !name.is_empty() && super::entry::escape(name) == name
}

impl Pattern {
    pub(crate) fn parser(text: &str) -> Result<Self, String> {
        let pattern = Some(Self::parse(text)?).filter(Self::has_names);
        pattern.ok_or_else(|| "the pattern needs a named capture, such as <method>".to_owned())
    }

    pub(crate) fn filter(text: &str) -> Result<Self, String> {
        let pattern = Some(Self::parse(text)?).filter(|pattern| !pattern.has_names());
        pattern.ok_or_else(|| "a line filter cannot have named captures; use <_>".to_owned())
    }

    /// Passes on the named captures. If the text after one is missing, it takes the rest of the line.
    pub(crate) fn capture(&self, line: &str, mut each: impl FnMut(&str, &str)) {
        let mut rest = line.strip_prefix(&self.prefix);
        for (name, after) in &self.holes {
            let Some(text) = rest else { return };
            let parts = text.split_once(after).filter(|_| !after.is_empty());
            rest = parts.map(|(_, rest)| rest);
            if name != UNNAMED {
                each(name, parts.map_or(text, |(value, _)| value));
            }
        }
    }

    /// Whether the pattern covers the line from the first occurrence of its prefix to the end, with no empty
    /// hole. As in Loki, only the parser is anchored at the start.
    pub(crate) fn is_match(&self, line: &str) -> bool {
        let rest = line.split_once(&self.prefix).and_then(|(_, rest)| {
            self.holes.iter().try_fold(rest, |rest, (_, after)| {
                let (value, rest) = if after.is_empty() { (rest, "") } else { rest.split_once(after)? };
                (!value.is_empty()).then_some(rest)
            })
        });
        rest == Some("")
    }

    fn parse(text: &str) -> Result<Self, String> {
        let mut parts = text.split('<');
        let mut pattern = Self { prefix: parts.next().unwrap_or_default().to_owned(), holes: vec![] };
        for part in parts {
            match (part.split_once('>').filter(|(name, _)| is_capture_name(name)), pattern.holes.last_mut()) {
                (Some(_), Some((_, between))) if between.is_empty() => {
                    return Err("two captures need text between them".to_owned());
                }
                (Some((name, after)), _) => pattern.holes.push((name.to_owned(), after.to_owned())),
                (None, Some((_, after))) => after.extend(["<", part]),
                (None, None) => pattern.prefix.extend(["<", part]),
            }
        }
        Ok(pattern)
    }

    fn has_names(&self) -> bool {
        self.holes.iter().any(|(name, _)| name != UNNAMED)
    }
}
