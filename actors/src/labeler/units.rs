//! Derives service names from systemd unit names.

/// Units that launch other programs, which have their own names: supervisors, schedulers, logins and
/// container runtimes.
#[rustfmt::skip]
const LAUNCHERS: &[&str] = &[
    "amazon-ssm-agent", "anacron", "atd", "buildkite-agent", "circus", "circusd", "cloud-final",
    "console-getty", "containerd", "cron", "crond", "cronie", "daemontools", "display-manager", "docker",
    "dropbear", "gdm", "getty", "gitlab-runner", "god", "init", "lightdm", "monit", "nomad", "pm2", "podman",
    "rc-local", "runit", "runsvdir", "s6", "s6-svscan", "screen", "sddm", "serial-getty", "ssh", "sshd",
    "supervisor", "supervisord", "svscan", "svscanboot", "tmux", "ttyd",
];
/// Prefixes of launcher units. For example, `pm2-root` is root's PM2.
const LAUNCHER_PREFIXES: [&str; 3] = ["user@", "pm2-", "actions.runner."];
/// Unit types that start nothing, or arbitrary user programs.
const LAUNCHER_SUFFIXES: [&str; 5] = [".scope", ".slice", ".mount", ".socket", ".timer"];
/// Templates whose instances each hold their own data, so they stay distinct even if only numbered.
#[rustfmt::skip]
const DATABASES: [&str; 10] = [
    "keydb", "mariadb", "memcached", "mongod", "mysql", "postgresql", "redis", "redis-server", "valkey",
    "valkey-server",
];

/// The service name for a systemd unit; empty if the unit only launches other programs.
///
/// Instances of a template are one service (`worker` for `worker@3`) unless they are named, as in
/// `postgresql@15-main`. `web/nginx` is the unit `nginx` in the guest `web`.
pub fn service_of_unit(unit: &str) -> &str {
    if let Some((guest, unit_of_guest)) = unit.split_once('/') {
        let service = service_of_unit(unit_of_guest);
        return if service.is_empty() { "" } else { &unit[..guest.len() + 1 + service.len()] };
    }
    let (template, instance) = unit.split_once('@').unwrap_or((unit, ""));
    let is_launcher = LAUNCHERS.contains(&template)
        || LAUNCHER_PREFIXES.iter().any(|prefix| unit.starts_with(prefix))
        || LAUNCHER_SUFFIXES.iter().any(|suffix| unit.ends_with(suffix))
        || is_transient(unit)
        || is_desktop(template, instance);
    if is_launcher {
        ""
    } else if is_number_or_id(instance) && !DATABASES.contains(&template) {
        template
    } else {
        unit
    }
}

/// Whether an instance name denotes a replica or a connection: `3`, `7-10.0.0.1:80-10.0.0.9:51234`,
/// `3f2a9c11`.
fn is_number_or_id(instance: &str) -> bool {
    let has_digit = instance.bytes().any(|byte| byte.is_ascii_digit());
    let is_connection = instance.starts_with(|first: char| first.is_ascii_digit()) && instance.contains(':');
    let has_letter = instance.bytes().any(|byte| byte.is_ascii_alphabetic());
    let is_id = instance.len() >= 8 && instance.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    has_digit && (is_connection || !has_letter || is_id)
}

/// Whether `systemd-run` generated the name: `run-u17`, `run-r0123456789abcdef`, `run-p4711-i4712`.
fn is_transient(unit: &str) -> bool {
    unit.strip_prefix("run-").is_some_and(|name| {
        let name = name.trim_start_matches(['u', 'r', 'p']);
        name.bytes().any(|byte| byte.is_ascii_digit())
            && name.bytes().all(|byte| byte.is_ascii_hexdigit() || matches!(byte, b'-' | b'i'))
    })
}

/// Whether a desktop environment launched the unit: `app-org.gnome.Terminal`, `app-firefox@autostart`.
fn is_desktop(template: &str, instance: &str) -> bool {
    template.strip_prefix("app-").is_some_and(|name| {
        name.contains(['.', '\\'])
            || instance == "autostart"
            || instance.len() == 32 && is_number_or_id(instance)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn launcher_units_have_no_service_name() {
        for unit in [
            "",
            "session-3.scope",
            "user@0",
            "init.scope",
            "init",
            "run-r1a2b",
            "run-u17",
            "run-p4711-i4712",
            "cron",
            "system.slice",
            "pm2-root",
            "supervisor",
            "runit",
            "tmux",
            "docker",
            "ssh",
            "sshd@7-10.0.0.1:22-10.0.0.9:51234",
            "getty@tty1",
            "app-org.gnome.Terminal",
            "web/cron",
            "app-firefox@0123456789abcdef0123456789abcdef",
        ] {
            assert_eq!(service_of_unit(unit), "", "{unit}");
        }
    }

    #[test]
    fn a_template_is_one_service_unless_its_instances_have_names() {
        for (unit, service) in [
            ("nginx", "nginx"),
            ("web/nginx", "web/nginx"),
            ("web/worker@3", "web/worker"),
            ("init-db", "init-db"),
            ("sshd-proxy", "sshd-proxy"),
            ("session-store", "session-store"),
            ("run-reports", "run-reports"),
            ("app-api", "app-api"),
            ("app-worker@2", "app-worker"),
            ("worker@3", "worker"),
            ("x@7-1.2.3.4:5", "x"),
            ("x@7-1.2.3.4:5-1.2.3.9:51234", "x"),
            ("x@3-fe80::1:80-fe80::2:51234", "x"),
            ("x@12-4711-1000", "x"),
            ("job@3f2a9c11", "job"),
            ("postgresql@15-main", "postgresql@15-main"),
            ("redis@cache", "redis@cache"),
            ("redis-server@6379", "redis-server@6379"),
            ("openvpn-server@office", "openvpn-server@office"),
        ] {
            assert_eq!(service_of_unit(unit), service, "{unit}");
        }
    }
}
