//! LogQL's dialect of templates, whose fields are the labels of an entry.

pub(crate) use metaflow_template::Template;
use metaflow_template::{Dialect, Scope, Value};

use super::{entry::Entry, not_a};
use crate::units::Unit;

pub(crate) const DIALECT: Dialect = Dialect {
    functions: &[(0, 0, "__line__ __timestamp__"), (1, 1, "bytes duration duration_seconds")],
    variables: &[],
};

impl Scope for Entry {
    fn field(&self, name: &str) -> Result<Value, String> {
        Ok(self.get(name).into())
    }

    fn all(&self) -> Value {
        Value::labels(self.iter().map(|(name, value, _)| (name, value)))
    }

    fn call(&self, name: &str, arguments: &[Value]) -> Result<Value, String> {
        let unit = match name {
            "__line__" => return Ok(self.line.as_str().into()),
            "__timestamp__" => return Ok(Value::time(self.time_ns)),
            "bytes" => Unit::Bytes,
            _ => Unit::Seconds,
        };
        let text = arguments[0].text();
        unit.parse(&text).map(Value::Float).ok_or_else(|| not_a(unit, &text))
    }
}
