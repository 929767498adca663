//! Restricts a request to the tenants that it names. Its backend does that, so no statement can miss it.

use metaflow_otlp::ids;
use metaflow_query::language::{self, Block, Each, Error, Parameters, Read, text};
use metaflow_query::selection::{Predicate, Selection, TimeRange, field};
use metaflow_schema::{retention::Retention, tables::SPANS};
use serde_json::Value;

use crate::{Assembled, Backend, Seed};

/// Tempo without multitenancy gives all spans this tenant. Here it also has the requests that agents observe.
const NO_TENANT: &str = "single-tenant";

pub(crate) struct Restricted<'a> {
    backend: &'a dyn Backend,
    /// As they are stored. Empty means all.
    tenants: Vec<String>,
}

/// Whether the tenants in `parameters` may look up the trace with this ID.
pub fn is_visible(backend: &dyn Backend, parameters: &Parameters, trace_id: &str) -> Result<bool, Error> {
    let Restricted { tenants, .. } = Restricted::new(backend, parameters)?;
    if tenants.is_empty() {
        return Ok(true);
    }
    let spans = Selection::new(SPANS.name).range(TimeRange::since(0));
    let spans = spans.filter(field("trace_id").is_in(ids::spellings(trace_id)));
    let mut owners = vec![];
    backend.rows(spans.group_by([field("tenant")]), &mut |row| {
        owners.extend(row.into_iter().map(text));
        Ok(())
    })?;
    Ok(tenants.iter().any(|tenant| owners.contains(tenant) || (owners.is_empty() && tenant.is_empty())))
}

impl<'a> Restricted<'a> {
    pub(crate) fn new(backend: &'a dyn Backend, parameters: &Parameters) -> Result<Self, Error> {
        let mut tenants = parameters.tenants()?;
        if tenants.iter().any(|tenant| tenant == NO_TENANT) {
            tenants.push(String::new());
        }
        Ok(Self { backend, tenants })
    }

    fn restrict(&self, selection: Selection) -> Selection {
        if self.tenants.is_empty() {
            selection
        } else if selection.table.text == SPANS.name {
            selection.filter(field("tenant").is_in(self.tenants.iter().map(String::as_str)))
        } else if self.tenants.iter().any(String::is_empty) {
            selection
        } else {
            selection.filter(Predicate::constant(false))
        }
    }
}

impl language::Backend for Restricted<'_> {
    fn rows(&self, selection: Selection, each: Each<'_, Vec<Value>>) -> Result<(), Error> {
        self.backend.rows(self.restrict(selection), each)
    }

    fn blocks(&self, read: Read, each: Each<'_, Block>) -> Result<(), Error> {
        let Read::Selection(selection) = read else {
            return Err(Error::Execution("a statement cannot be restricted to tenants".to_owned()));
        };
        self.backend.blocks(Read::Selection(self.restrict(*selection).into()), each)
    }

    fn check_canceled(&self) -> Result<(), Error> {
        self.backend.check_canceled()
    }

    fn retention(&self) -> Retention {
        self.backend.retention()
    }
}

impl Backend for Restricted<'_> {
    /// A search reads the rows that this names, and so gets only those of its tenants.
    fn assemble(&self, seed: Seed<'_>) -> Result<Assembled, Error> {
        self.backend.assemble(seed)
    }
}
