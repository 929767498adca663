//! Generic program and directory names, which many projects use and which therefore identify none.

/// Generic names of files, modules and programs, without numbers or extensions.
#[rustfmt::skip]
const NAMES: &[&str] = &[
    "__main__", "admin", "agent", "api", "app", "application", "artisan", "asgi", "backend", "bootstrap",
    "bot", "cli", "client", "consumer", "core", "cron", "daemon", "demo", "entrypoint", "example", "frontend",
    "gateway", "handler", "index", "job", "jobs", "launch", "launcher", "listener", "main", "mainkt",
    "manage", "producer", "program", "proxy", "quarkus-run", "run", "runner", "scheduler", "script", "serve",
    "server", "service", "services", "setup", "site", "start", "startup", "task", "tasks", "test", "web",
    "worker", "workers", "wsgi",
];

const EXTENSIONS: &[&str] = &[
    "cjs", "dll", "exe", "go", "jar", "java", "js", "kt", "mjs", "php", "pl", "py", "pyc", "rb", "sh", "ts",
    "war",
];

/// Directories that describe a layout rather than a project. Trailing numbers are ignored, so `lib` also
/// matches `lib64`.
#[rustfmt::skip]
const LAYOUT: &[&str] = &[
    "app", "application", "apps", "bin", "build", "classes", "cmd", "code", "config", "containers", "current",
    "data", "debug", "deploy", "deployments", "dist", "env", "exe", "home", "html", "java", "js", "lib",
    "libexec", "local", "main", "mnt", "net", "node", "node_modules", "opt", "out", "output", "project",
    "projects", "public", "publish", "python", "release", "releases", "repo", "root", "sbin", "scripts",
    "share", "site-packages", "source", "src", "srv", "standalone", "target", "tmp", "usr", "var", "venv",
    "work", "workdir", "workspace", "www",
];

/// Lowercases and strips a trailing number.
fn plain(text: &str) -> String {
    text.trim_end_matches(|letter: char| letter.is_ascii_digit() || "._-".contains(letter))
        .to_ascii_lowercase()
}

/// Whether a program name is generic: `app.py`, `Main`, `app.main`, `server2`.
pub(super) fn is_common(name: &str) -> bool {
    name.split('.').all(|part| {
        let part = plain(part);
        NAMES.contains(&&*part) || EXTENSIONS.contains(&&*part) || LAYOUT.contains(&&*part)
    })
}

/// Whether a directory name does not identify a project: `src`, `.venv`, `v2`, `20260102-1530`, a commit
/// hash.
pub(super) fn is_layout(dir: &str) -> bool {
    let plain = plain(dir);
    let is_hash = dir.len() >= 7
        && dir.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
        && dir.bytes().any(|byte| byte.is_ascii_digit());
    plain.len() < 2 || dir.starts_with('.') || is_hash || LAYOUT.contains(&&*plain)
}
