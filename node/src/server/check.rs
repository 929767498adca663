//! Checks the files that the configuration names, without opening a socket or touching the data directory.

use anyhow::Context as _;
use metaflow_engine::supervisor;

use super::{Credentials, start::read_password};
use crate::config::{Config, Store};

/// Fails if startup would fail on a certificate, secret or library. Logs the same warnings.
pub(crate) async fn check_files(config: &Config) -> anyhow::Result<()> {
    Credentials::load(config)?;
    match &config.store {
        Store::Embedded { library, .. } => {
            supervisor::find_library(library.as_deref()).context("store.library")?;
        }
        Store::Server { password_file, query_password_file, .. } => {
            read_password("store.password_file", password_file.as_deref()).await?;
            read_password("store.query_password_file", query_password_file.as_deref()).await?;
        }
    }
    metaflow_exporters::check_files(&config.exporters)
}
