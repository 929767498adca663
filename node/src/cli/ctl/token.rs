//! `metaflow ctl token`: manages tokens for users, programs and agents.

use std::path::PathBuf;

use clap::Subcommand;

use super::{Failure, print_local_result};
use crate::auth::tokens::{self, Scope};

#[derive(Debug, Subcommand)]
pub(super) enum TokenCommand {
    /// Create a token, print it once, and add its digest to a tokens file.
    Create {
        /// Name of the token's owner.
        #[arg(long)]
        name: String,
        /// The token's scope. Can be repeated. Agents need ingest and dashboards need read; admin includes
        /// all scopes.
        #[arg(long, value_enum, required = true)]
        scope: Vec<Scope>,
        /// The tokens file (the node's http.tokens_file).
        #[arg(long, value_name = "FILE")]
        file: PathBuf,
    },
}

pub(super) fn run(action: TokenCommand) -> Result<(), Failure> {
    let TokenCommand::Create { name, scope, file } = action;
    print_local_result(tokens::create(&file, &name, &scope).map(|token| token + "\n"))
}
