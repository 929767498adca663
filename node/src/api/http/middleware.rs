//! The layers that every HTTP request passes through before its handler.

pub(crate) mod audit;
pub(crate) mod authorization;
pub(crate) mod browser_sdks;
pub(crate) mod cross_site;
pub(crate) mod forward;
pub(crate) mod in_progress;
pub(crate) mod proxy_login;
pub(crate) mod receivers;
pub(crate) mod response_budget;
