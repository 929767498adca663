//! `metaflow completion` and `metaflow man`: shell completions and man pages, generated from the CLI
//! definition.

use std::{io, path::PathBuf};

use anyhow::Context as _;
use clap::{Args, Command};
use clap_complete::{Generator as _, Shell};

/// Print a shell completion script.
#[derive(Debug, Args)]
pub(super) struct Completion {
    /// The shell to generate the script for.
    #[arg(value_enum)]
    shell: Shell,
}

/// Print the man page, or write one page per subcommand.
#[derive(Debug, Args)]
pub(super) struct Man {
    /// Write a page for each subcommand to this directory, e.g. /usr/local/share/man/man1.
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
}

/// Prints the completion script, e.g. for `source <(metaflow completion bash)`.
pub(super) fn completion(arguments: &Completion, mut command: Command) -> anyhow::Result<()> {
    command.set_bin_name("metaflow");
    command.build();
    let mut script = Vec::new();
    arguments
        .shell
        .try_generate(&command, &mut script)
        .context("failed to generate the completion script")?;
    print(script)
}

/// Prints the main man page, or writes the pages for all subcommands.
pub(super) fn man(arguments: &Man, command: Command) -> anyhow::Result<()> {
    let Some(directory) = &arguments.directory else {
        let mut page = Vec::new();
        clap_mangen::Man::new(command).render(&mut page).context("failed to generate the man page")?;
        return print(page);
    };
    let written: io::Result<()> =
        std::fs::create_dir_all(directory).and_then(|()| clap_mangen::generate_to(command, directory));
    written.with_context(|| format!("failed to write to {}", directory.display()))
}

fn print(bytes: Vec<u8>) -> anyhow::Result<()> {
    Ok(metaflow_cli::print(&String::from_utf8(bytes).context("the generated output is not UTF-8")?)?)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::{super::Cli, *};

    #[test]
    fn every_visible_subcommand_has_a_man_page() {
        let dir = tempfile::tempdir().unwrap();
        let to_dir = Man { directory: Some(dir.path().join("man1")) };
        man(&to_dir, Cli::command()).unwrap();
        let page =
            |name: &str| std::fs::read_to_string(dir.path().join("man1").join(name)).unwrap_or_default();
        assert!(page("metaflow.1").contains("metaflow"));
        assert!(page("metaflow-ctl-member-list.1").contains("\\-\\-output"));
        assert_eq!(page("metaflow-store-engine.1"), "");
    }
}
