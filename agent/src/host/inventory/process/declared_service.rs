//! Finds the service that a process declares for its SDK. No I/O.
//!
//! Variables are inherited, and often shared by all containers of a project, so they also reach programs that
//! ignore them. Those keep their own names.

use metaflow_protocols::percent_decoded;

/// Executables that run the user's code, by the start of their names.
const RUNTIMES: [&str; 12] =
    ["beam", "bun", "deno", "dotnet", "java", "node", "perl", "php", "pypy", "python", "ruby", "uwsgi"];
/// Programs that are commonly started beside an application, by the start of their names.
#[rustfmt::skip]
const INFRASTRUCTURE: [&str; 20] = [
    "alloy", "caddy", "clickhouse", "dnsmasq", "envoy", "etcd", "haproxy", "httpd", "mariadb", "memcached",
    "metaflow", "mongo", "mysql", "nats-server", "nginx", "otelcol", "postgres", "prometheus", "redis-",
    "valkey-",
];
const SYSTEM_DIRECTORIES: [&str; 6] = ["/bin/", "/sbin/", "/lib/", "/usr/bin/", "/usr/sbin/", "/usr/lib"];

/// Whether the executable runs the user's code.
pub(super) fn is_runtime(executable: &str) -> bool {
    is_one_of(&RUNTIMES, executable)
}

/// Whether a declaration is meant for this executable. `is_started_alone` means by systemd or as a container,
/// unlike a command such as `curl` in the shell that also starts the application.
pub(super) fn applies_to(executable: &str, is_started_alone: bool) -> bool {
    let is_system = SYSTEM_DIRECTORIES.iter().any(|directory| executable.starts_with(directory));
    is_runtime(executable) || (!is_one_of(&INFRASTRUCTURE, executable) && (is_started_alone || !is_system))
}

/// The declared name, environment and namespace, each in the SDKs' order of precedence, or else empty.
/// `variables` are like `NAME=value`.
pub(super) fn find(arguments: &[String], variables: &[String]) -> [String; 3] {
    let value = |all: &[String], prefix: &str| {
        all.iter().rev().find_map(|it| it.strip_prefix(prefix)).map(|value| value.trim().to_owned())
    };
    let lists =
        [value(arguments, "-Dotel.resource.attributes="), value(variables, "OTEL_RESOURCE_ATTRIBUTES=")];
    let attribute = |name: &str| {
        let pairs = lists.iter().flatten().flat_map(|list| list.split(','));
        let (_, value) = pairs.filter_map(|pair| pair.split_once('=')).find(|(key, _)| key.trim() == name)?;
        String::from_utf8(percent_decoded(value.trim().as_bytes())).ok()
    };
    let names = [
        value(arguments, "-Dotel.service.name="),
        value(variables, "OTEL_SERVICE_NAME="),
        attribute("service.name"),
        value(arguments, "-Dskywalking.agent.service_name="),
        value(variables, "SW_AGENT_NAME="),
        value(arguments, "-Ddd.service="),
        value(variables, "DD_SERVICE="),
    ];
    let environments = [
        attribute("deployment.environment.name"),
        attribute("deployment.environment"),
        value(arguments, "-Ddd.env="),
        value(variables, "DD_ENV="),
    ];
    let is_name = |name: &&String| {
        !name.is_empty() && !name.starts_with("unknown_service") && !name.contains(char::is_control)
    };
    let first = |all: &[Option<String>]| all.iter().flatten().find(is_name).cloned().unwrap_or_default();
    [first(&names), first(&environments), first(&[attribute("service.namespace")])]
}

fn is_one_of(names: &[&str], executable: &str) -> bool {
    let file = executable.rsplit('/').next().unwrap_or(executable);
    names.iter().any(|name| file.starts_with(name))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn the_first_declaration_that_an_sdk_reads_wins() {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        for (arguments, variables, expected) in [
            ("celery", "HOME=/ OTEL_SERVICE_NAME=store-worker", "store-worker//"),
            ("java -Dotel.service.name=cart", "OTEL_SERVICE_NAME=shop", "cart//"),
            ("node", "OTEL_SERVICE_NAME= OTEL_RESOURCE_ATTRIBUTES=a=b,service.name=a%2Cb", "a,b//"),
            ("node", "DD_SERVICE=old SW_AGENT_NAME=new DD_ENV=prod", "new/prod/"),
            ("node", "OTEL_SERVICE_NAME=unknown_service:node MY_OTEL_SERVICE_NAME=x", "//"),
            (
                "node",
                "DD_ENV=old OTEL_RESOURCE_ATTRIBUTES=deployment.environment=qa,service.namespace=shop",
                "/qa/shop",
            ),
        ] {
            assert_eq!(find(&words(arguments), &words(variables)).join("/"), expected, "{variables}");
        }
    }

    #[test]
    fn programs_that_only_inherit_the_variable_keep_their_names() {
        for (executable, is_started_alone, expected) in [
            ("/usr/bin/python3.11", false, true),
            ("/srv/shop/bin/server", false, true),
            ("/usr/bin/billing", true, true),
            ("/usr/bin/curl", false, false),
            ("/usr/local/bin/redis-server", true, false),
        ] {
            assert_eq!(applies_to(executable, is_started_alone), expected, "{executable}");
        }
    }

    #[test]
    fn a_declaration_is_found_also_after_a_title_has_overwritten_it() {
        // Assigning `$0` does what `setproctitle` does.
        for program in ["$|=1; print qq(\\n); <STDIN>", "$0='worker'; $|=1; print qq(\\n); <STDIN>"] {
            let mut command = Command::new("/usr/bin/perl");
            command.args(["-e", program]).env("OTEL_SERVICE_NAME", "store-worker");
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            BufReader::new(child.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
            let is_overwritten = crate::observed::environment::initial(child.id()).is_none();
            let process = crate::host::inventory::process(child.id()).unwrap();
            drop(child.stdin.take());
            child.wait().unwrap();
            assert_eq!((&*process.service, is_overwritten), ("store-worker", program.starts_with("$0")));
        }
    }
}
