//! The embedded engine's process for this crate's tests: the code behind `metaflow store-engine`, without the
//! rest of the binary.

use std::process::ExitCode;

use clap::Parser;
use metaflow_engine::process;

#[derive(Debug, Parser)]
enum EngineCommand {
    StoreEngine(process::Arguments),
}

fn main() -> ExitCode {
    let EngineCommand::StoreEngine(arguments) = EngineCommand::parse();
    match process::run(arguments) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("store_engine: {error:#}");
            ExitCode::FAILURE
        }
    }
}
