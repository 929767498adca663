//! The commands and options of a program, from its clap definition.

use clap::{Arg, Command, builder::StyledStr};

use super::{link, page, prose, table};

/// An option that this many commands have is described only once.
const COMMON_COMMANDS_MIN: usize = 5;

/// Renders a program and all its subcommands. `appendix` is Markdown.
pub fn render(mut program: Command, appendix: &str) -> String {
    program.build();
    let commands = descendants(&program);
    let all: Vec<_> = commands.iter().flat_map(|command| arguments(command)).collect();
    let is_common = |row: &[String; 2]| {
        row[0].starts_with("`-") && all.iter().filter(|other| *other == row).count() >= COMMON_COMMANDS_MIN
    };
    let mut blocks = Vec::new();
    for command in commands {
        let level = "#".repeat(name(command).split(' ').count().min(3));
        let usage =
            command.clone().render_usage().to_string().replace("Usage: ", "").replace("\n       ", "\n");
        let (common, own): (Vec<_>, Vec<_>) = arguments(command).partition(is_common);
        let children = subcommands(command).map(|child| [link(name(child)), sentence(child.get_about())]);
        blocks.extend([
            format!("{level} {}", name(command)),
            sentence(command.get_long_about().or_else(|| command.get_about())),
            format!("```text\n{usage}\n```"),
            table(["Command", "Description"], children),
            table(["Argument", "Description"], own),
        ]);
        if !common.is_empty() {
            let words = common.iter().flat_map(|[label, _]| label.split(['`', ' ', '[']));
            let flags: Vec<_> = words.filter(|word| word.starts_with("--")).collect();
            blocks.push(format!("{}: `{}`.", link("Common options"), flags.join("`, `")));
        }
        let examples = command.get_after_long_help().or_else(|| command.get_after_help());
        blocks.extend(examples.map(|text| format!("```text\n{text}\n```")));
    }
    let common: std::collections::BTreeSet<_> = all.iter().filter(|row| is_common(row)).cloned().collect();
    blocks.extend([
        "## Common options".to_owned(),
        table(["Option", "Description"], common),
        appendix.to_owned(),
    ]);
    page("the program's help texts", &blocks)
}

fn name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or_else(|| command.get_name())
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|child| !child.is_hide_set() && child.get_name() != "help")
}

/// A command and all commands below it, depth first.
fn descendants(command: &Command) -> Vec<&Command> {
    std::iter::once(command).chain(subcommands(command).flat_map(descendants)).collect()
}

/// The label and description of each argument.
fn arguments(command: &Command) -> impl Iterator<Item = [String; 2]> {
    command.get_arguments().filter(|it| !it.is_hide_set() && it.get_id() != "help").map(|argument| {
        let short = argument.get_long().and_then(|_| argument.get_short()).map(|short| format!("-{short}, "));
        [format!("`{}{argument}`", short.unwrap_or_default()), describe(argument)]
    })
}

fn describe(argument: &Arg) -> String {
    let mut parts = vec![sentence(argument.get_long_help().or_else(|| argument.get_help()))];
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let names: Vec<_> = values.iter().filter(|it| !it.is_hide_set()).map(|it| it.get_name()).collect();
        if !names.is_empty() {
            parts.push(format!("One of `{}`.", names.join("`, `")));
        }
        let defaults = argument.get_default_values().iter().filter(|value| !value.is_empty());
        parts.extend(defaults.map(|value| format!("Default: `{}`.", value.display())));
    }
    parts.extend(argument.get_env().map(|name| format!("Environment: `{}`.", name.display())));
    parts.join(" ")
}

/// Restores the period that clap removes.
fn sentence(help: Option<&StyledStr>) -> String {
    help.map_or_else(String::new, |help| format!("{}.", prose(help.to_string().trim_end_matches('.'))))
}
