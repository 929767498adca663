//! Expands Java argument files, as in `java @options Shop` or `java @everything`. No I/O.

use std::borrow::Cow;

use super::{absolute, base_name};

/// Maximum files read per process. Together with the per-file limit, this bounds their total size.
const FILES_MAX: usize = 8;

/// Replaces each argument file with its contents, skipping unreadable ones. `read` receives the path as the
/// process sees it.
pub(in crate::host::inventory) fn expand<'a>(
    arguments: &'a [String],
    dir: &str,
    read: impl Fn(&str) -> Option<String>,
) -> Cow<'a, [String]> {
    let is_java = arguments.first().is_some_and(|program| base_name(program) == "java");
    if !is_java || !arguments.iter().any(|argument| argument.starts_with('@')) {
        return Cow::Borrowed(arguments);
    }
    let mut expanded = Vec::new();
    let mut files = 0;
    for argument in arguments {
        match argument.strip_prefix('@') {
            Some(_) if files == FILES_MAX => {}
            Some(file) => {
                files += 1;
                expanded.extend(read(&absolute(dir, file)).into_iter().flat_map(|text| words(&text)));
            }
            None => expanded.push(argument.clone()),
        }
    }
    Cow::Owned(expanded)
}

/// Splits into words, which are separated by whitespace and may be quoted; `#` starts a comment.
fn words(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut letters = text.chars().peekable();
    while let Some(first) = letters.next() {
        if first == '#' {
            letters.by_ref().find(|letter| *letter == '\n');
        } else if !first.is_whitespace() {
            let mut word = String::new();
            let mut quote = None;
            let mut next = Some(first);
            while let Some(letter) = next {
                match quote {
                    Some(open) if letter == open => quote = None,
                    Some(_) if letter == '\\' => word.extend(letters.next()),
                    None if matches!(letter, '"' | '\'') => quote = Some(letter),
                    _ => word.push(letter),
                }
                next = letters.next_if(|letter| quote.is_some() || !letter.is_whitespace());
            }
            words.push(word);
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn argument_files_are_expanded() {
        let check = |arguments: &[&str], expected: &[&str]| {
            let arguments: Vec<String> = arguments.iter().map(ToString::to_string).collect();
            let read = |path: &str| {
                (path == "/srv/options")
                    .then(|| "# options\n-cp \"my \\\"files\" -Xmx1g # and\n 'com.acme.Shop'\n".to_owned())
            };
            assert_eq!(expand(&arguments, "/srv", read).as_ref(), expected);
        };
        check(&["java", "@options"], &["java", "-cp", "my \"files", "-Xmx1g", "com.acme.Shop"]);
        check(&["/usr/bin/java", "@/other", "Shop"], &["/usr/bin/java", "Shop"]);
        check(&["python3", "@options"], &["python3", "@options"]);
    }

    #[test]
    fn the_number_of_files_is_limited() {
        let mut arguments = vec!["@words".to_owned(); 2_000];
        arguments[0] = "java".to_owned();
        assert_eq!(expand(&arguments, "/", |_| Some("a b".to_owned())).len(), 1 + 2 * FILES_MAX);
    }
}
