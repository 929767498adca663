//! `metaflow profile`: shows where processes spend their time, by function.

use std::time::Duration;

use clap::{Args, ValueEnum};
use metaflow_api::endpoints as v1;
use metaflow_api::query::{Profile, ProfileRequest};
use metaflow_query::filter::{Filter, Scope, Term};

use crate::{
    Client, Failure,
    arguments::{Output, TimeRange},
    client::{Marked, warn_if_partial},
    output::{Format, csv_line, document, table},
    print,
};

#[derive(Debug, Args)]
pub struct Arguments {
    /// Process name, or service name as shown by `top`. Default: all processes combined.
    process: Option<String>,
    /// Whether to show on-CPU or off-CPU time.
    #[arg(long, value_enum, default_value = "on-cpu")]
    event: Event,
    #[command(flatten)]
    range: TimeRange,
    /// Only matching processes, e.g. "host=web-1,web-2 namespace=shop". See docs/filters.md.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    filter: String,
    /// An additional SQL condition, e.g. "host = 'web-1' AND pid = 17".
    #[arg(long = "where", value_name = "CONDITION")]
    sql: Option<String>,
    /// Print folded stacks with their time in microseconds, as input for flame graph tools.
    #[arg(long)]
    folded: bool,
    /// Number of functions to list, ordered by self time.
    #[arg(long, default_value_t = 30, value_name = "N")]
    top: usize,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Event {
    OnCpu,
    OffCpu,
}

impl Event {
    fn name(self) -> &'static str {
        match self {
            Self::OnCpu => "on-cpu",
            Self::OffCpu => "off-cpu",
        }
    }
}

const SINCE_DEFAULT: Duration = Duration::from_secs(900);
const HEADER: [&str; 5] = ["self", "self%", "total", "total%", "function"];
const CSV_FIELDS: [&str; 3] = ["self_us", "total_us", "function"];

pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { process, event, range, filter, sql, folded, top, output: Output { format } } = arguments;
    let (start, end) = range.seconds(SINCE_DEFAULT)?;
    let terms = Filter::parse(&filter, Scope::Services)?.terms;
    if let Some(Term { text, .. }) = terms.iter().find(|term| term.is_free_text) {
        return Err(Failure::Usage(format!("--filter: {text}: profiles need terms such as host=web-1")));
    }
    let request = ProfileRequest {
        app_service: process.clone().unwrap_or_default(),
        profile_event_type: event.name().to_owned(),
        tag_filter: sql.unwrap_or_default(),
        filter,
        time_start: Some(start.into()),
        time_end: Some(u64::from(end) + 1),
    };
    let response = client.post(&v1::PROFILE, &request).await?;
    warn_if_partial(response.partial.as_ref());
    let data = &response.data;
    let total = data.node_values.values.first().map_or(0, |(.., total)| *total);
    if total == 0 {
        let subject = process.unwrap_or_else(|| "any process".to_owned());
        let hint = match event {
            Event::OnCpu => "the agent's [profile] section controls what is sampled",
            Event::OffCpu => "off-CPU profiling is off by default: set profile.off_cpu = true on the agent",
        };
        return Err(Failure::Degraded(format!(
            "no {} samples for {subject} {}; `metaflow query \"SHOW TAG app_service VALUES \
             FROM in_process\"` lists the processes, and {hint}",
            event.name(),
            range.describe(SINCE_DEFAULT)
        )));
    }
    let functions = functions(data, top);
    print(&match format {
        _ if folded => lines(data),
        Format::Json | Format::Yaml => {
            document(&Marked { data, partial: response.partial.as_ref() }, format)?
        }
        Format::Csv => csv(functions),
        Format::Table | Format::Wide => table::aligned(&HEADER, &rows(functions, total)),
    })?;
    for hint in &data.hints {
        metaflow_terminal::eprintln(&format_args!("hint: {hint}"));
    }
    Ok(())
}

/// Self time and total time in microseconds, and the function name.
type Function = (u64, u64, String);

/// The functions with the highest self time.
fn functions(data: &Profile, top: usize) -> Vec<Function> {
    let mut functions: Vec<Function> = (data.functions.iter().zip(&data.function_values.values))
        .skip(1)
        .map(|(name, (self_time, total))| (*self_time, *total, name.clone()))
        .collect();
    functions.sort_by(|a, b| (b.0, b.1, &a.2).cmp(&(a.0, a.1, &b.2)));
    functions.truncate(top);
    functions
}

fn rows(functions: Vec<Function>, total: u64) -> Vec<Vec<String>> {
    let percent = |time: u64| format!("{:.1}", time as f64 * 100.0 / total as f64);
    let row = |(own, all, name)| vec![time(own), percent(own), time(all), percent(all), name];
    functions.into_iter().map(row).collect()
}

fn csv(functions: Vec<Function>) -> String {
    let header = csv_line(CSV_FIELDS.map(str::to_owned).into_iter());
    let line = |(own, all, name): Function| csv_line([own.to_string(), all.to_string(), name].into_iter());
    header + &functions.into_iter().map(line).collect::<String>()
}

/// Folded stacks: one line per stack with the self time of its leaf function.
fn lines(data: &Profile) -> String {
    let nodes = &data.node_values.values;
    // Parents precede their children, so the parent's path is already known.
    let mut paths: Vec<String> = Vec::with_capacity(nodes.len());
    let mut out = String::new();
    for &(function, parent, own, _) in nodes {
        let name = data.functions.get(function).cloned().unwrap_or_default();
        let parent = usize::try_from(parent).ok().and_then(|at| paths.get(at));
        let path = parent.map_or_else(|| name.clone(), |parent| format!("{parent};{name}"));
        if own > 0 {
            out.push_str(&format!("{path} {own}\n"));
        }
        paths.push(path);
    }
    out
}

/// Formats microseconds with a suitable unit.
fn time(us: u64) -> String {
    match us {
        0..1_000_000 => format!("{}ms", us / 1_000),
        _ => format!("{}.{:02}s", us / 1_000_000, us % 1_000_000 / 10_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metaflow_api::query::Table;

    fn data() -> Profile {
        let times = [(0, 4_000_000), (0, 4_000_000), (3_000_000, 3_000_000), (1_000_000, 1_000_000)];
        let nodes = times.into_iter().zip([-1, 0, 1, 1]).enumerate();
        Profile {
            functions: ["app", "main", "work", "idle"].map(str::to_owned).into(),
            function_values: Table::new(&[], times.into_iter()),
            node_values: Table::new(&[], nodes.map(|(at, ((own, total), parent))| (at, parent, own, total))),
            ..Profile::default()
        }
    }

    #[test]
    fn functions_are_sorted_by_self_time() {
        let functions = functions(&data(), 2);
        assert_eq!(
            rows(functions.clone(), 4_000_000),
            [["3.00s", "75.0", "3.00s", "75.0", "work"], ["1.00s", "25.0", "1.00s", "25.0", "idle"]]
        );
        let lines = "self_us,total_us,function\r\n3000000,3000000,work\r\n1000000,1000000,idle\r\n";
        assert_eq!(csv(functions), lines);
    }

    #[test]
    fn stacks_are_printed_in_folded_format() {
        assert_eq!(lines(&data()), "app;main;work 3000000\napp;main;idle 1000000\n");
        assert_eq!(lines(&Profile::default()), "");
    }
}
