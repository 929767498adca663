//! Go's template language, for LogQL's `line_format` and `label_format` and for the labels and annotations of
//! alerts.
//!
//! The crate has the syntax and the functions that need only their arguments. A [`Dialect`] declares more,
//! which its [`Scope`] provides along with the data. Templates come from users, so their size, their steps
//! and the memory of their values are bounded.

mod format;
mod functions;
mod parser;
mod render;
#[cfg(test)]
mod tests;
mod time;
mod value;

use std::collections::{BTreeMap, BTreeSet};

use metaflow_query::language::{Regex, SearchGuard};

pub use format::{significant, url_escape};
pub use value::Value;

/// Maximum length of a text: twice the longest log line that is stored.
const BYTES_MAX: usize = 512 << 10;

/// The minimum and maximum number of arguments, and the names of the functions that take them.
pub type Signature = (usize, usize, &'static str);

/// What one use of templates adds to the language.
#[derive(Debug, Clone, Copy)]
pub struct Dialect {
    /// The functions of [`Scope::call`].
    pub functions: &'static [Signature],
    /// Predefined variables, without the `$`, and the fields that they stand for.
    pub variables: &'static [(&'static str, &'static str)],
}

/// The data that a template is rendered with.
pub trait Scope {
    /// The value of `.name`.
    fn field(&self, name: &str) -> Result<Value, String>;

    /// The value of `.`, which is only built if a template needs all of it.
    fn all(&self) -> Value;

    /// Calls a function of the dialect. The number of arguments fits its signature.
    fn call(&self, name: &str, arguments: &[Value]) -> Result<Value, String>;
}

#[derive(Debug, Default)]
pub struct Template {
    nodes: Vec<Node>,
    definitions: BTreeMap<String, Vec<Node>>,
    predefined: &'static [(&'static str, &'static str)],
    fields: BTreeSet<String>,
    functions: BTreeSet<&'static str>,
    reads_all: bool,
    regexes: usize,
}

#[derive(Debug)]
enum Node {
    Text(String),
    /// Prints its value, unless it sets a variable.
    Action(Pipeline),
    /// With its body and its `else`.
    Control(Control, Pipeline, Vec<Node>, Vec<Node>),
    Include(String, Term),
    Break,
    Continue,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Control {
    If,
    With,
    Range,
}

#[derive(Debug)]
struct Pipeline {
    /// The slots of the variables that it sets.
    targets: Vec<usize>,
    term: Term,
}

#[derive(Debug)]
enum Term {
    Constant(Value),
    Dot,
    /// By slot. Slot 0 is `$`.
    Variable(usize),
    Field(Box<Term>, String),
    /// With the compiled first argument, if that is a constant regular expression.
    Call(&'static str, Option<Regex>, Vec<Term>),
    DialectCall(&'static str, Vec<Term>),
}

impl Template {
    pub fn parse(text: &str, dialect: Dialect) -> Result<Self, String> {
        parser::parse(text, dialect).map_err(|problem| format!("invalid template: {problem}"))
    }

    pub fn render(&self, scope: &dyn Scope, guard: &SearchGuard<'_>) -> Result<String, String> {
        render::render(self, scope, guard)
    }

    /// The fields of the scope that it may read by name.
    pub fn inputs(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(String::as_str)
    }

    /// Whether it may also read other fields.
    pub fn reads_all(&self) -> bool {
        self.reads_all
    }

    pub fn calls(&self, function: &str) -> bool {
        self.functions.contains(function)
    }

    /// The number of regular expressions that it has compiled.
    pub fn regexes(&self) -> usize {
        self.regexes
    }
}

fn check_length(bytes: usize) -> Result<(), String> {
    if bytes > BYTES_MAX { Err(format!("the text exceeds {} KiB", BYTES_MAX >> 10)) } else { Ok(()) }
}
