//! Row attributes: key-value pairs for data without a dedicated column, such as the number of rows that a
//! statement returned. Keys follow OpenTelemetry's semantic conventions.
//!
//! While a request is parsed, its attributes are packed into one string, so that requests without attributes
//! cost nothing. Batches and ClickHouse store them as a map.

/// Terminates each key and value. Agents replace this character in all captured strings.
const TERMINATOR: char = '\0';

/// Maximum total size of a row's attributes.
pub const BYTES_MAX: usize = 8 << 10;
/// Maximum length of a value.
pub const VALUE_BYTES_MAX: usize = 256;

/// Adds an attribute. Returns false if it does not fit or the key is already present.
pub fn add(attributes: &mut String, key: &str, value: &str) -> bool {
    let bytes = attributes.len() + key.len() + value.len() + 2;
    let is_new = !key.is_empty() && !value.is_empty() && pairs(attributes).all(|(known, _)| known != key);
    let is_added = is_new && bytes <= BYTES_MAX && !key.contains(TERMINATOR) && !value.contains(TERMINATOR);
    if is_added {
        attributes.reserve(bytes - attributes.len());
        for part in [key, value] {
            attributes.push_str(part);
            attributes.push(TERMINATOR);
        }
    }
    is_added
}

/// Iterates over the key-value pairs.
pub fn pairs(attributes: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut parts = attributes.split_terminator(TERMINATOR);
    std::iter::from_fn(move || Some((parts.next()?, parts.next()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_round_trip_and_first_value_wins() {
        let mut text = String::new();
        for (key, value, is_added) in [
            ("db.namespace", "3", true),
            ("db.namespace", "4", false),
            ("b", "", false),
            ("", "c", false),
            ("c", "two words", true),
            ("d\0", "1", false),
        ] {
            assert_eq!(add(&mut text, key, value), is_added, "{key}");
        }
        assert_eq!(pairs(&text).collect::<Vec<_>>(), [("db.namespace", "3"), ("c", "two words")]);
        assert_eq!(pairs("").count(), 0);
    }

    #[test]
    fn total_size_is_limited() {
        let mut text = String::new();
        let added = (0..BYTES_MAX).filter(|at| add(&mut text, &format!("key{at}"), &"x".repeat(100))).count();
        assert!(text.len() <= BYTES_MAX && added == pairs(&text).count() && added > 70, "{added}");
    }
}
