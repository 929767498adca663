//! The labels that AutoTagging provides, and conditions that push matchers down.

use std::net::IpAddr;

use crate::re2::compiled_size;
use crate::selection::{Expr, ExprKind, Operator, Predicate};

use super::{Error, Matcher, Pattern, literals};

/// Tags that are labels of the same name.
const TAGS: [&str; 16] = [
    "auto_instance",
    "az",
    "chost",
    "container",
    "host",
    "hypervisor",
    "pod",
    "pod_cluster",
    "pod_group",
    "pod_node",
    "pod_ns",
    "pod_service",
    "process",
    "region",
    "subnet",
    "vpc",
];
/// The qualifiers of the service. Like custom tags, they are labels only where a query names them.
const QUALIFIERS: [&str; 2] = ["auto_environment", "auto_namespace"];
/// The label of the `auto_service` tag.
const SERVICE: &str = "service";
/// Prefixes of custom tags.
pub const PREFIXES: [&str; 6] =
    ["tag.", "cloud.tag.", "k8s.label.", "k8s.annotation.", "host.label.", "container.label."];

/// A longer matcher is not compared with a tag, because the statement would repeat it several times.
pub const MATCHER_BYTES_MAX: usize = 2 << 10;

/// A longer list of values is compared by the node alone, because a statement has room for only a few.
const LIST_BYTES_MAX: usize = 64 << 10;

/// The matchers of a selector that may each take a regular expression from the statement's budget.
pub const MATCHERS_MAX: usize = 16;

/// Maximum number of labels that are read as separate columns. Each may cost a dictionary lookup.
const COLUMNS_MAX: usize = 32;

/// Limits of a regular expression that is pushed down. A statement's budget has room for 32 of them.
const REGEX_BYTES_MAX: usize = 1_000;
const REGEX_SIZE_MAX: usize = 6_000;
/// A tag's is charged up to four times: for its names, addresses, the internet and the empty value.
const TAG_REGEX_SIZE_MAX: usize = REGEX_SIZE_MAX / 4;

/// The labels of all tags that are not custom.
pub fn labels() -> impl Iterator<Item = &'static str> {
    TAGS.into_iter().chain([SERVICE])
}

/// The tag that provides a label.
pub fn of(label: &str) -> Option<&str> {
    let is_custom = PREFIXES.iter().any(|prefix| label.strip_prefix(prefix).is_some_and(|it| !it.is_empty()));
    if label == SERVICE {
        Some("auto_service")
    } else {
        (is_custom || TAGS.contains(&label) || QUALIFIERS.contains(&label)).then_some(label)
    }
}

/// The field name of a tag in a table with one side. A custom tag's name may itself end in `_0` or `_1`,
/// which would be read as a side suffix unless an explicit one follows.
pub fn one_sided(tag: &str) -> String {
    let suffix = if tag.ends_with("_0") || tag.ends_with("_1") { "_1" } else { "" };
    format!("{tag}{suffix}")
}

/// Whether a tag, with or without a side, has the display names of resources.
pub fn is_resource(tag: &str) -> bool {
    let tag = tag.strip_suffix("_0").or_else(|| tag.strip_suffix("_1")).unwrap_or(tag);
    tag == "auto_service" || TAGS.contains(&tag)
}

/// Fails if a query needs too many columns for its labels.
pub fn check_count(columns: usize) -> Result<(), Error> {
    if columns > COLUMNS_MAX {
        return Err(Error::Invalid(format!("the query names more than {COLUMNS_MAX} tags or labels")));
    }
    Ok(())
}

/// A condition on `value` that holds for every value that `matcher` accepts, if there is a useful one.
///
/// Unlike [`exact`], it also suits tags, whose comparisons are looser than those of labels.
pub fn narrow(matcher: &Matcher, value: Expr) -> Option<Predicate> {
    match &matcher.pattern {
        _ if matcher.accepts("") => None,
        _ if matcher.is_negated || matcher.text.len() > LIST_BYTES_MAX => Some(Predicate::Exists(value)),
        Pattern::Equal => Some(value.equals(&matcher.text)),
        Pattern::OneOf(values) => Some(value.is_in(values)),
        Pattern::Regex(regex) => {
            literals::condition(regex.as_str(), value.clone()).or(Some(Predicate::Exists(value)))
        }
    }
}

/// Like [`narrow`], but also for negated matchers, the empty value, and patterns without literals.
/// It may take one regular expression from the statement's budget.
pub fn narrow_tag(matcher: &Matcher, tag: Expr) -> Option<Predicate> {
    let condition = match &matcher.pattern {
        _ if matcher.text.len() > MATCHER_BYTES_MAX => None,
        _ if matcher.is_negated => rejected(matcher, tag.clone()).map(Predicate::negated),
        Pattern::Equal => Some(tag.clone().equals(&matcher.text)),
        Pattern::OneOf(values) => Some(tag.clone().is_in(values)),
        Pattern::Regex(_) if [".*", ".+"].contains(&&*matcher.text) => None,
        // Literals are cheaper to search for, and leave the node little to reject.
        Pattern::Regex(regex) if literals::condition(regex.as_str(), tag.clone()).is_some() => None,
        Pattern::Regex(regex) => matches(regex.portable(), TAG_REGEX_SIZE_MAX, tag.clone()),
    };
    condition.or_else(|| narrow(matcher, tag))
}

/// A condition on a tag that holds only for values that a negated matcher rejects.
fn rejected(matcher: &Matcher, tag: Expr) -> Option<Predicate> {
    let values = match (&matcher.pattern, matcher.text.as_str()) {
        // Whether a row has a tag at all is known without a lookup of names.
        (_, "") => return None,
        (Pattern::Regex(_), ".+") => return Some(Predicate::Exists(tag)),
        (Pattern::Regex(regex), _) => return matches(regex.portable(), TAG_REGEX_SIZE_MAX, tag),
        (Pattern::Equal, text) => vec![text],
        (Pattern::OneOf(values), _) => values.iter().map(String::as_str).collect(),
    };
    // Equality uses an index, but it also holds for other spellings of an address or of an enum's name.
    let has_names = matches!(&tag.kind, ExprKind::Field(name) if is_resource(name));
    if has_names && values.iter().all(|it| it.parse::<IpAddr>().is_err()) {
        return Some(tag.is_in(values));
    }
    let escaped = Vec::from_iter(values.into_iter().map(regex_syntax::escape));
    matches(&format!("^(?:{})$", escaped.join("|")), TAG_REGEX_SIZE_MAX, tag)
}

/// `None` if the regular expression is too large.
fn matches(regex: &str, size_max: usize, value: Expr) -> Option<Predicate> {
    let fits = regex.len() <= REGEX_BYTES_MAX && compiled_size(regex) <= size_max;
    fits.then(|| value.compare(Operator::Match, regex))
}

/// A condition on a string that holds if and only if `matcher` accepts it, unless its pattern is too large.
pub fn exact(matcher: &Matcher, value: Expr) -> Option<Predicate> {
    let condition = match (&matcher.pattern, matcher.text.as_str()) {
        (_, text) if text.len() > LIST_BYTES_MAX => return None,
        (Pattern::Equal, text) => value.equals(text),
        (Pattern::OneOf(values), _) => value.is_in(values),
        (Pattern::Regex(_), ".*") => Predicate::constant(true),
        (Pattern::Regex(_), ".+") => Predicate::Exists(value),
        (Pattern::Regex(regex), _) => {
            let matches = matches(regex.portable(), REGEX_SIZE_MAX, value.clone())?;
            // A prefix lets ClickHouse use a primary key, and literals are faster to compare.
            let literals = literals::condition(regex.as_str(), value);
            Predicate::All(literals.into_iter().chain([matches]).collect())
        }
    };
    Some(if matcher.is_negated { condition.negated() } else { condition })
}
