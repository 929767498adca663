//! The embedded engine's process for this crate's tests: the code behind `metaflow store-engine`, without the
//! rest of the binary.

#[path = "../../node/src/server/engine.rs"]
mod engine;

use std::process::ExitCode;

use clap::Parser;

#[derive(Debug, Parser)]
enum EngineCommand {
    StoreEngine(engine::Arguments),
}

fn main() -> ExitCode {
    let EngineCommand::StoreEngine(arguments) = EngineCommand::parse();
    match engine::run(arguments) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("store_engine: {error:#}");
            ExitCode::FAILURE
        }
    }
}
