//! MetaFlow's own endpoints under `/v1`, whose types are in `metaflow_api`.

pub(crate) mod admin;
pub(crate) mod alerts;
pub(crate) mod cluster;
pub(crate) mod deletion;
pub(crate) mod diagnosis;
pub(crate) mod documents;
pub(crate) mod explore;
pub(crate) mod fleet;
pub(crate) mod incidents;
pub(crate) mod inspect;
pub(crate) mod losses;
pub(crate) mod member;
pub(crate) mod objectives;
pub(crate) mod observe;
pub(crate) mod overview;
pub(crate) mod patterns;
pub(crate) mod profile;
pub(crate) mod services;
pub(crate) mod stores;
pub(crate) mod tags;
pub(crate) mod top;
pub(crate) mod trace;
