//! The `metaflow` binary: the node and its admin CLI.

use std::process::ExitCode;

use clap::Parser as _;
use metaflow_node::cli::{self, Cli};

fn main() -> ExitCode {
    // clap exits with 2 on usage errors by default, but all our subcommands use 1.
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            let code = if error.use_stderr() { 1 } else { 0 };
            // If the terminal is gone, there is nowhere to report the error.
            drop(error.print());
            if let Some(name) = cli::misplaced_subcommand(&error) {
                metaflow_cli::print_error(&format_args!("did you mean `metaflow ctl {name}`?"));
            }
            return ExitCode::from(code);
        }
    };
    cli::run(cli)
}
