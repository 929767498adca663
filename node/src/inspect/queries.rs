//! Lists and kills the queries in progress.

use metaflow_actors::querier::Ticket;
use metaflow_api::admin::{KillQuery, RunningQuery};

use super::{Components, InspectError, InspectResult, Inspector, Topic, gather};

pub(super) fn list(node_id: u16, components: &Components) -> Vec<RunningQuery> {
    components.querier.admission().tickets().iter().map(|ticket| describe(node_id, ticket)).collect()
}

pub(super) fn kill_local(node_id: u16, components: &Components, id: u64) -> Option<RunningQuery> {
    let ticket = components.querier.admission().tickets().into_iter().find(|ticket| ticket.id == id)?;
    ticket.kill();
    Some(describe(node_id, &ticket))
}

/// Kills a query on any node.
pub(crate) async fn kill(inspector: &Inspector, KillQuery { id }: KillQuery) -> InspectResult<RunningQuery> {
    let unknown =
        || InspectError::Invalid(format!("no query {id:?} is running: see `metaflow ctl query list`"));
    let parsed = id.split_once('-').and_then(|(node, id)| node.parse::<u16>().ok().zip(id.parse().ok()));
    let (node, number) = parsed.ok_or_else(unknown)?;
    let mut nodes = gather(inspector, &Topic::KillQuery(number), Some(&node.to_string())).await?;
    let killed: Option<RunningQuery> = nodes.pop().ok_or_else(unknown)?.response?;
    killed.ok_or_else(unknown)
}

fn describe(node_id: u16, ticket: &Ticket) -> RunningQuery {
    RunningQuery {
        id: format!("{node_id}-{}", ticket.id),
        who: ticket.principal.to_string(),
        elapsed_ms: ticket.started.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
        is_killed: ticket.is_killed(),
        query: ticket.text(),
    }
}
