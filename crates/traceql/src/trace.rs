//! The spans of a trace, how they are related, and the fields that follow from that.

use metaflow_schema::texts::shortened;

use crate::{
    fields::{Derived, Field},
    value::Value,
};

const ROOT_BYTES_MAX: usize = 1_024;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Relation {
    Child,
    Parent,
    Descendant,
    Ancestor,
    Sibling,
}

/// A row of any view.
#[derive(Debug, Clone, Default)]
pub(crate) struct Span {
    pub(crate) row_id: String,
    pub(crate) trace_id: String,
    pub(crate) span_id: String,
    pub(crate) parent_span_id: String,
    pub(crate) end_us: u64,
    pub(crate) start_ns: u64,
    pub(crate) duration_ns: u64,
    /// What all observations of a request share, its TCP sequence numbers and request ID, or all copies of a
    /// resent span.
    pub(crate) identity: (u64, u64, u64),
    /// Whether it is an application's span rather than an observed request.
    pub(crate) is_reported: bool,
    pub(crate) service: String,
    pub(crate) name: String,
    /// One for each of the query's fields.
    pub(crate) values: Vec<Value>,
}

/// At least one span. Senders may have reported parents that form a cycle.
pub(crate) struct Trace {
    pub(crate) spans: Vec<Span>,
    parents: Vec<Option<usize>>,
    children: Vec<Vec<usize>>,
    root: usize,
    pub(crate) start_ns: u64,
    pub(crate) duration_ns: u64,
}

impl Relation {
    pub(crate) fn inverse(self) -> Self {
        match self {
            Self::Child => Self::Parent,
            Self::Parent => Self::Child,
            Self::Descendant => Self::Ancestor,
            Self::Ancestor => Self::Descendant,
            Self::Sibling => Self::Sibling,
        }
    }
}

impl Trace {
    /// `None` if there are no spans. The root is the earliest span, preferably without a parent.
    pub(crate) fn new(spans: Vec<Span>, parents: Vec<Option<usize>>, fields: &[Field]) -> Option<Self> {
        // What agents observe does not change the root or the duration of an application's trace.
        let is_reported = spans.iter().any(|span| span.is_reported);
        let own = || spans.iter().enumerate().filter(|(_, span)| span.is_reported == is_reported);
        let is_root = |at: usize| match is_reported {
            true => spans[at].is_reported && spans[at].parent_span_id.is_empty(),
            false => parents[at].is_none(),
        };
        let (root, _) =
            own().min_by_key(|(at, span)| (!is_root(*at), parents[*at].is_some(), span.start_ns))?;
        let roots = (0..spans.len()).filter(|at| is_root(*at)).collect();
        let start_ns = own().map(|(_, span)| span.start_ns).min()?;
        let duration_ns =
            own().map(|(_, span)| span.start_ns.saturating_add(span.duration_ns)).max()? - start_ns;
        let mut children = vec![vec![]; spans.len()];
        for (at, parent) in parents.iter().enumerate() {
            parent.iter().for_each(|parent| children[*parent].push(at));
        }
        let mut trace = Self { spans, parents, children, root, start_ns, duration_ns };
        trace.derive(fields, roots);
        Some(trace)
    }

    pub(crate) fn root(&self) -> &Span {
        &self.spans[self.root]
    }

    fn derive(&mut self, fields: &[Field], roots: Vec<usize>) {
        let (has_root, numbers) = (!roots.is_empty(), self.nested_set(roots));
        // Each span gets a copy.
        let of_root = |text: &str| {
            Value::Text(if has_root { shortened(text, ROOT_BYTES_MAX).into() } else { String::new() })
        };
        for (index, derived) in fields.iter().enumerate().filter_map(|(at, it)| Some((at, it.derived?))) {
            for (at, &[left, right, parent]) in numbers.iter().enumerate() {
                let is_alike = |child: &&usize| self.spans[**child].is_reported == self.spans[at].is_reported;
                self.spans[at].values[index] = match derived {
                    Derived::TraceDuration => Value::Duration(self.duration_ns.cast_signed()),
                    Derived::RootName => of_root(&self.root().name),
                    Derived::RootService if self.root().is_reported => of_root(&self.root().service),
                    Derived::RootService => Value::Resource(self.root().service.clone()),
                    Derived::ChildCount => {
                        Value::Int(self.children[at].iter().filter(is_alike).count() as i64)
                    }
                    Derived::NestedSetLeft => Value::Int(left),
                    Derived::NestedSetRight => Value::Int(right),
                    Derived::NestedSetParent => Value::Int(parent),
                    Derived::IsRoot => Value::Bool(parent < 0),
                };
            }
        }
    }

    /// For each span, when a depth-first walk enters it, leaves it, and enters its parent. The last is -1 for
    /// a root, and all are 0 for a span that no root leads to.
    fn nested_set(&self, roots: Vec<usize>) -> Vec<[i64; 3]> {
        let (mut numbers, mut step) = (vec![[0; 3]; self.spans.len()], 0);
        let mut open: Vec<_> = roots.into_iter().rev().map(|at| (at, -1)).collect();
        while let Some((at, parent)) = open.pop() {
            step += 1;
            if numbers[at][0] != 0 {
                numbers[at][1] = step;
                continue;
            }
            numbers[at] = [step, 0, parent];
            open.push((at, parent));
            open.extend(self.children[at].iter().rev().map(|child| (*child, step)));
        }
        numbers
    }

    /// The spans that have this relation to any of `members`.
    pub(crate) fn related(&self, members: &[bool], relation: Relation) -> Vec<bool> {
        let mut found = vec![false; members.len()];
        if matches!(relation, Relation::Sibling) {
            for family in &self.children {
                let count = family.iter().filter(|at| members[**at]).count();
                family.iter().for_each(|at| found[*at] = count > usize::from(members[*at]));
            }
            return found;
        }
        let mut open: Vec<usize> = (0..members.len()).filter(|at| members[*at]).collect();
        while let Some(at) = open.pop() {
            let neighbors = match relation {
                Relation::Child | Relation::Descendant => self.children[at].as_slice(),
                _ => self.parents[at].as_slice(),
            };
            for next in neighbors {
                let is_new = !std::mem::replace(&mut found[*next], true);
                open.extend(
                    (is_new && matches!(relation, Relation::Descendant | Relation::Ancestor)).then_some(next),
                );
            }
        }
        found
    }
}
