//! The settings of a program, from its sample configuration. Other tests compare that with the defaults.

use std::mem::take;

use super::{page, prose, table};

/// Renders `sample`, the content of `deploy/{file}`. A comment describes the section or the keys below it.
pub fn render(title: &str, file: &str, sample: &str) -> String {
    const HEADER: [&str; 3] = ["Key", "Default", "Description"];
    let mut blocks = vec![format!(
        "# {title}\n\nEvery key of [{file}](../../deploy/{file}), with its default. \
         [Configuration](../configuration.md) explains how to validate and apply a file."
    )];
    let (mut comment, mut rows) = (Vec::new(), Vec::<[String; 3]>::new());
    // The first paragraph is about the sample itself.
    let mut lines = sample.lines().skip_while(|line| line.len() > 1);
    while let Some(line) = lines.next() {
        let optional = line.strip_prefix("#= ");
        if let (None, Some(text)) = (optional, line.strip_prefix('#')) {
            comment.push(text);
        } else if let Some((key, value)) = optional.unwrap_or(line).split_once(" = ") {
            let mut value = value.to_owned();
            if value == "[" {
                let items: String = lines.by_ref().take_while(|line| *line != "]").collect();
                value = format!("[{}]", items.trim_matches([' ', ',']));
            }
            let default =
                if optional.is_some() { format!("unset, e.g. `{value}`") } else { format!("`{value}`") };
            let description = match rows.last() {
                Some([_, _, previous]) if comment.is_empty() => previous.clone(),
                _ => prose(&take(&mut comment).concat()),
            };
            assert!(!description.is_empty(), "{file}: {key} has no comment");
            rows.push([format!("`{key}`"), default, description]);
        } else if line.starts_with('[') {
            blocks.extend([table(HEADER, take(&mut rows)), format!("## `{line}`")]);
            blocks.extend(paragraphs(&take(&mut comment)));
        } else {
            assert!(line.is_empty(), "{file}: cannot parse {line:?}");
            blocks.extend(paragraphs(&take(&mut comment)));
        }
    }
    blocks.push(table(HEADER, rows));
    page(&format!("deploy/{file}"), &blocks)
}

/// A comment as Markdown. Its indented lines are examples.
fn paragraphs(comment: &[&str]) -> Vec<String> {
    let is_example = |line: &str| line.starts_with("  ");
    let render = |lines: &[&str]| {
        let text = lines.iter().map(|line| line.trim()).collect::<Vec<_>>().join("\n");
        if is_example(lines[0]) { format!("```toml\n{text}\n```") } else { prose(&text) }
    };
    comment.chunk_by(|a, b| is_example(a) == is_example(b)).map(render).collect()
}
