//! Executes a parsed template.

use metaflow_query::language::{Regex, SearchGuard};

use crate::{Control, Node, Pipeline, Scope, Template, Term, Value, check_length, functions};

/// The work of one rendering, in bytes that functions read and return. It also bounds the memory.
const WORK_MAX: usize = 32 << 20;
/// What any step counts as, and compiling a regular expression.
const STEP_WORK: usize = 128;
const REGEX_WORK: usize = 256 << 10;
/// Maximum nesting of blocks and terms together. Definitions may include themselves.
const DEPTH_MAX: usize = 128;

/// `None` stands for the whole scope.
type Data = Option<Value>;

#[derive(PartialEq, Eq)]
enum Flow {
    Next,
    Break,
    Continue,
}

struct Renderer<'a> {
    template: &'a Template,
    scope: &'a dyn Scope,
    guard: &'a SearchGuard<'a>,
    variables: Vec<Data>,
    out: String,
    work: usize,
}

pub(crate) fn render(
    template: &Template,
    scope: &dyn Scope,
    guard: &SearchGuard<'_>,
) -> Result<String, String> {
    let predefined = template.predefined.iter().map(|(_, field)| scope.field(field).map(Some));
    let variables = [Ok(None)].into_iter().chain(predefined).collect::<Result<_, _>>()?;
    let mut renderer = Renderer { template, scope, guard, variables, out: String::new(), work: 0 };
    renderer.block(&template.nodes, &None, 0)?;
    Ok(renderer.out)
}

impl Renderer<'_> {
    fn block(&mut self, nodes: &[Node], dot: &Data, depth: usize) -> Result<Flow, String> {
        for node in nodes {
            self.step(depth)?;
            match node {
                Node::Text(text) => self.out.push_str(text),
                Node::Action(pipeline) => match self.pipeline(pipeline, dot, depth)? {
                    _ if !pipeline.targets.is_empty() => {}
                    Value::Nil => self.out.push_str("<no value>"),
                    value => self.out.push_str(&value.text()),
                },
                Node::Control(control, pipeline, body, otherwise) => {
                    let value = self.pipeline(pipeline, dot, depth)?;
                    let flow = match control {
                        _ if !value.is_true() => self.block(otherwise, dot, depth + 1)?,
                        Control::If => self.block(body, dot, depth + 1)?,
                        Control::With => self.block(body, &Some(value), depth + 1)?,
                        Control::Range => self.range(&value, &pipeline.targets, body, depth + 1)?,
                    };
                    if flow != Flow::Next {
                        return Ok(flow);
                    }
                }
                Node::Include(name, term) => {
                    let body = self.template.definitions.get(name);
                    let body = body.ok_or_else(|| format!("the template {name:.40} is not defined"))?;
                    let data = self.data(term, dot, depth)?;
                    let outer = std::mem::replace(&mut self.variables, vec![data.clone()]);
                    self.block(body, &data, depth + 1)?;
                    self.variables = outer;
                }
                Node::Break => return Ok(Flow::Break),
                Node::Continue => return Ok(Flow::Continue),
            }
            check_length(self.out.len())?;
        }
        Ok(Flow::Next)
    }

    fn range(&mut self, all: &Value, targets: &[usize], body: &[Node], depth: usize) -> Result<Flow, String> {
        let indexes = (0..).map(Value::Integer);
        let entries: Box<dyn Iterator<Item = (Value, Value)>> = match all {
            Value::Integer(count) => Box::new(indexes.zip((0..*count).map(Value::Integer))),
            Value::List(items) => Box::new(indexes.zip(items.iter().cloned())),
            Value::Map(map) | Value::Labels(map) => {
                Box::new(map.iter().map(|(name, value)| (Value::Text(name.clone()), value.clone())))
            }
            other => return Err(format!("range cannot iterate over a {}", other.type_name())),
        };
        for (key, value) in entries {
            self.step(depth)?;
            targets.iter().rev().zip([&value, &key]).for_each(|(slot, value)| self.set(*slot, value));
            if self.block(body, &Some(value), depth)? == Flow::Break {
                break;
            }
        }
        Ok(Flow::Next)
    }

    fn pipeline(&mut self, pipeline: &Pipeline, dot: &Data, depth: usize) -> Result<Value, String> {
        let value = self.value(&pipeline.term, dot, depth)?;
        pipeline.targets.iter().for_each(|slot| self.set(*slot, &value));
        Ok(value)
    }

    fn set(&mut self, slot: usize, value: &Value) {
        self.variables.resize(self.variables.len().max(slot + 1), Some(Value::Nil));
        self.variables[slot] = Some(value.clone());
    }

    fn value(&mut self, term: &Term, dot: &Data, depth: usize) -> Result<Value, String> {
        self.data(term, dot, depth)?.map_or_else(|| self.charged(self.scope.all()), Ok)
    }

    fn data(&mut self, term: &Term, dot: &Data, depth: usize) -> Result<Data, String> {
        self.step(depth)?;
        let new = match term {
            Term::Constant(value) => return Ok(Some(value.clone())),
            Term::Dot => return Ok(dot.clone()),
            Term::Variable(slot) => {
                return Ok(self.variables.get(*slot).cloned().unwrap_or(Some(Value::Nil)));
            }
            Term::Field(inner, name) => match self.data(inner, dot, depth + 1)? {
                Some(value) => return value.field(name).map(Some),
                None => self.scope.field(name)?,
            },
            Term::Call(name @ ("and" | "or"), _, terms) => {
                let mut last = Value::Nil;
                for term in terms {
                    last = self.value(term, dot, depth + 1)?;
                    if last.is_true() == (*name == "or") {
                        break;
                    }
                }
                last
            }
            Term::Call(name, regex, terms) => {
                let arguments = self.arguments(terms, dot, depth + 1)?;
                match regex {
                    Some(regex) => functions::search(name, regex, &arguments[1..], self.guard)?,
                    None if functions::takes_regex(name) => {
                        self.charge(REGEX_WORK)?;
                        functions::search(
                            name,
                            &Regex::new(&arguments[0].text())?,
                            &arguments[1..],
                            self.guard,
                        )?
                    }
                    None => functions::call(name, &arguments)?,
                }
            }
            Term::DialectCall(name, terms) => {
                self.scope.call(name, &self.arguments(terms, dot, depth + 1)?)?
            }
        };
        self.charged(new).map(Some)
    }

    fn arguments(&mut self, terms: &[Term], dot: &Data, depth: usize) -> Result<Vec<Value>, String> {
        terms.iter().map(|term| self.value(term, dot, depth).and_then(|value| self.charged(value))).collect()
    }

    fn charged(&mut self, value: Value) -> Result<Value, String> {
        if let Value::Text(text) = &value {
            check_length(text.len())?;
        }
        self.charge(value.bytes()).map(|()| value)
    }

    fn step(&mut self, depth: usize) -> Result<(), String> {
        if depth > DEPTH_MAX { Err(format!("more than {DEPTH_MAX} levels")) } else { self.charge(STEP_WORK) }
    }

    fn charge(&mut self, work: usize) -> Result<(), String> {
        self.work = self.work.saturating_add(work);
        if self.work > WORK_MAX { Err("the template takes too many steps".to_owned()) } else { Ok(()) }
    }
}
