//! On whose behalf a task handles a request.
//!
//! This is a task-local value, so that every query is charged to its caller without each handler's help. Work
//! that moves to another task must take it along with [`scope`].

use std::cell::RefCell;

use axum::extract::Request;
use metaflow_quota::Principal;

tokio::task_local! {
    /// With what the list of running queries shows.
    static CALLER: (Principal, RefCell<String>);
}

pub(super) fn scope<F: Future>(
    principal: Principal,
    description: String,
    work: F,
) -> impl Future<Output = F::Output> {
    CALLER.scope((principal, RefCell::new(description)), work)
}

pub(super) fn principal() -> Principal {
    CALLER.try_with(|(principal, _)| principal.clone()).unwrap_or_else(|_| Principal::system())
}

pub(super) fn description() -> String {
    CALLER.try_with(|(_, description)| description.borrow().clone()).unwrap_or_default()
}

/// Replaces the description, once the query's text is known.
pub(super) fn set_description(text: &str) {
    CALLER.try_with(|(_, description)| description.replace(text.to_owned())).ok();
}

/// Leaves out the query string, which may have a token.
pub(super) fn describe(request: &Request) -> String {
    format!("{} {}", request.method(), request.uri().path())
}
