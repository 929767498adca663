//! The stages of a log query, and what they do to an entry.
//!
//! A stage that cannot process a line keeps it and sets the label `__error__`, as in Loki.

pub(crate) mod addresses;
pub(crate) mod entry;
mod json;
pub(crate) mod parsers;
pub(crate) mod pattern;
pub(crate) mod template;

use metaflow_query::language::{Matcher, Regex, SearchGuard};

use crate::units::Unit;
use addresses::Addresses;
use entry::{ERROR, ERROR_DETAILS, Entry, Origin};
use parsers::Parser;
use pattern::Pattern;
use template::Template;

#[derive(Debug)]
pub(crate) enum Stage {
    Line(LineFilter),
    Parse(Parser),
    Filter(LabelFilter),
    LineFormat(Template),
    LabelFormat(Vec<(String, Format)>),
    Drop(Vec<Target>),
    Keep(Vec<Target>),
    Decolorize,
    /// Takes the entry's value from a label.
    Unwrap(String, Unit),
}

/// Keeps the lines that contain any of the needles, or if negated, none.
#[derive(Debug)]
pub(crate) struct LineFilter {
    pub(crate) needles: Vec<Needle>,
    pub(crate) is_negated: bool,
}

#[derive(Debug)]
pub(crate) enum Needle {
    Text(String),
    Regex(Regex),
    Pattern(Pattern),
    Address(Addresses),
}

#[derive(Debug)]
pub(crate) enum LabelFilter {
    All(Vec<Self>),
    Any(Vec<Self>),
    Text(Matcher),
    Number { name: String, operator: &'static str, unit: Unit, value: f64 },
    Address { name: String, addresses: Addresses, is_negated: bool },
}

/// The source of a label in `label_format`.
#[derive(Debug)]
pub(crate) enum Format {
    Rename(String),
    Template(Template),
}

/// A label in `drop` or `keep`, with an optional condition on its value.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) matcher: Option<Matcher>,
}

impl Stage {
    /// Returns whether the entry passes.
    pub(crate) fn apply(&self, entry: &mut Entry, guard: &SearchGuard<'_>) -> bool {
        match self {
            Self::Line(filter) => return filter.accepts(&entry.line, guard),
            Self::Filter(filter) => return filter.accepts(entry, guard),
            Self::Unwrap(name, _) if entry.get(name).is_empty() => return false,
            Self::Unwrap(name, unit) => match unit.parse(entry.get(name)) {
                Some(value) => entry.value = value,
                None => entry.fail("SampleExtractionErr", &not_a(*unit, entry.get(name))),
            },
            Self::Parse(parser) => parser.apply(entry, guard),
            Self::LineFormat(template) => match template.render(entry, guard) {
                Ok(line) => entry.line = line,
                Err(problem) => entry.fail("TemplateFormatErr", &problem),
            },
            Self::LabelFormat(formats) => {
                // All templates see the labels as the first one does.
                let mut seen = None;
                for (at, (name, format)) in formats.iter().enumerate() {
                    if seen.is_none() && at + 1 < formats.len() && matches!(format, Format::Template(_)) {
                        seen = Some(entry.clone());
                    }
                    format.apply(name, entry, seen.as_ref(), guard);
                }
            }
            Self::Drop(targets) => {
                entry.retain(|name, value| !targets.iter().any(|target| target.matches(name, value, guard)));
                if entry.get(ERROR).is_empty() {
                    entry.remove(ERROR_DETAILS);
                }
            }
            Self::Keep(targets) => entry.retain(|name, value| {
                [ERROR, ERROR_DETAILS].contains(&name)
                    || targets.iter().any(|it| it.matches(name, value, guard))
            }),
            Self::Decolorize => entry.line = decolorize(&entry.line),
        }
        true
    }

    /// The labels that the stage reads.
    pub(crate) fn inputs(&self) -> Vec<&str> {
        match self {
            Self::Line(_) | Self::Parse(_) | Self::Decolorize | Self::Drop(_) => vec![],
            Self::Filter(filter) => filter.inputs(),
            Self::LineFormat(template) => template.inputs().collect(),
            Self::LabelFormat(formats) => formats.iter().flat_map(|(_, format)| format.inputs()).collect(),
            Self::Keep(targets) => targets.iter().map(|target| target.name.as_str()).collect(),
            Self::Unwrap(name, _) => vec![name],
        }
    }

    /// Whether it needs more labels than its inputs. A parser must know every name that is taken.
    pub(crate) fn reads_all_labels(&self) -> bool {
        match self {
            Self::LineFormat(template) => template.reads_all(),
            Self::LabelFormat(all) => {
                all.iter().any(|it| matches!(it, (_, Format::Template(it)) if it.reads_all()))
            }
            other => matches!(other, Self::Parse(_)),
        }
    }

    pub(crate) fn changes_line(&self) -> bool {
        matches!(self, Self::LineFormat(_) | Self::Decolorize | Self::Parse(Parser::Unpack))
    }

    /// Whether it may record an error.
    pub(crate) fn may_fail(&self) -> bool {
        match self {
            Self::Line(_) | Self::Drop(_) | Self::Keep(_) | Self::Decolorize => false,
            Self::Filter(filter) => filter.may_fail(),
            Self::Parse(_) | Self::LineFormat(_) | Self::LabelFormat(_) | Self::Unwrap(..) => true,
        }
    }

    /// Whether it may remove the error that an earlier stage has recorded.
    pub(crate) fn may_clear_error(&self) -> bool {
        match self {
            Self::Drop(targets) => targets.iter().any(|target| target.name == ERROR),
            Self::LabelFormat(all) => all.iter().any(|(name, format)| {
                name == ERROR || matches!(format, Format::Rename(source) if source == ERROR)
            }),
            _ => false,
        }
    }

    pub(crate) fn is_filter(&self) -> bool {
        matches!(self, Self::Line(_) | Self::Filter(_) | Self::Unwrap(..))
    }
}

impl LineFilter {
    fn accepts(&self, line: &str, guard: &SearchGuard<'_>) -> bool {
        let is_found = self.needles.iter().any(|needle| match needle {
            Needle::Text(text) => line.contains(text),
            Needle::Regex(regex) => regex.is_match(line, guard),
            Needle::Pattern(pattern) => pattern.is_match(line),
            Needle::Address(addresses) => addresses.occur_in(line),
        });
        is_found != self.is_negated
    }
}

impl LabelFilter {
    fn may_fail(&self) -> bool {
        match self {
            Self::All(filters) | Self::Any(filters) => filters.iter().any(Self::may_fail),
            Self::Text(_) => false,
            Self::Number { .. } | Self::Address { .. } => true,
        }
    }

    fn accepts(&self, entry: &mut Entry, guard: &SearchGuard<'_>) -> bool {
        match self {
            // Every term runs, because each may record an error.
            Self::All(terms) => terms.iter().filter(|term| !term.accepts(entry, guard)).count() == 0,
            Self::Any(terms) => terms.iter().any(|term| term.accepts(entry, guard)),
            Self::Text(matcher) => matcher.matches(entry.get(matcher.name()), guard),
            // Only comparisons of strings remove a line with an error, or can read the error.
            Self::Address { .. } if entry.has(ERROR) => true,
            Self::Number { name, .. } | Self::Address { name, .. }
                if !entry.has(name) || [ERROR, ERROR_DETAILS].contains(&name.as_str()) =>
            {
                false
            }
            Self::Address { name, addresses, is_negated } => {
                addresses.occur_in(entry.get(name)) != *is_negated
            }
            Self::Number { name, operator, unit, value } => {
                let Some(own) = unit.parse(entry.get(name)) else {
                    entry.fail("LabelFilterErr", &not_a(*unit, entry.get(name)));
                    return true;
                };
                match *operator {
                    "<" => own < *value,
                    "<=" => own <= *value,
                    ">" => own > *value,
                    ">=" => own >= *value,
                    "!=" => own != *value,
                    _ => own == *value,
                }
            }
        }
    }

    pub(crate) fn inputs(&self) -> Vec<&str> {
        match self {
            Self::All(terms) | Self::Any(terms) => terms.iter().flat_map(Self::inputs).collect(),
            Self::Text(matcher) => vec![matcher.name()],
            Self::Number { name, .. } | Self::Address { name, .. } => vec![name],
        }
    }
}

impl Format {
    fn apply(&self, name: &str, entry: &mut Entry, seen: Option<&Entry>, guard: &SearchGuard<'_>) {
        let value = match self {
            Self::Rename(source) => entry.remove(source),
            Self::Template(template) => template
                .render(seen.unwrap_or(entry), guard)
                .inspect_err(|problem| entry.fail("TemplateFormatErr", problem))
                .ok(),
        };
        if let Some(value) = value {
            entry.set(name, value, Origin::Parsed);
        }
    }

    fn inputs(&self) -> Vec<&str> {
        match self {
            Self::Rename(source) => vec![source],
            Self::Template(template) => template.inputs().collect(),
        }
    }
}

impl Target {
    fn matches(&self, name: &str, value: &str, guard: &SearchGuard<'_>) -> bool {
        self.name == name && self.matcher.as_ref().is_none_or(|matcher| matcher.matches(value, guard))
    }
}

fn not_a(unit: Unit, text: &str) -> String {
    format!("{text:.40} is not a {}", unit.name())
}

/// Removes a terminal's control sequences.
fn decolorize(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let first = parts.next().unwrap_or_default();
    let rest = parts.map(|part| {
        let command = part.trim_start_matches(|letter| (' '..='?').contains(&letter));
        command.strip_prefix(|letter| ('@'..='~').contains(&letter)).unwrap_or(part)
    });
    [first].into_iter().chain(rest).collect()
}
