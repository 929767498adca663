//! What a process is called: what runs in it, in few words that tell it from other programs of the host.
//!
//! | what runs | name |
//! |---|---|
//! | a program | its name: `redis-server` |
//! | a script, module, class or archive | that, not its interpreter: `billing.py`, `com.acme.Shop` |
//! | an application in a server such as gunicorn | the application: `shop.wsgi` |
//! | something that is called like many others | also the folder that it is in: `shop/app.py`, `shop/main` |
//! | a tool that works on the project around it | also the folder of that project: `shop/npm` |
//! | a helper process of a program | the name of that program |
//!
//! A program keeps its name when it starts again or gets an update, so versions are left out. Which names and
//! folders say nothing is listed in [`common`]. Pure code.

mod common;
mod interpreters;
pub(super) mod java_files;

use common::{is_common, is_layout};
use interpreters::Interpreter;

use crate::session::redact::{Ids, is_secret};

/// What /proc says about the program of a process.
#[derive(Debug, Clone, Copy)]
pub(super) struct Command<'a> {
    /// At most 15 bytes; the program can change it.
    pub comm: &'a str,
    /// Programs can replace them by one text, their title.
    pub arguments: &'a [String],
    /// The file that is executed; empty if it cannot be read.
    pub file: &'a str,
    /// The working directory; empty if it cannot be read.
    pub folder: &'a str,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Name {
    Telling(String),
    /// Many programs are called so, and no folder tells this one from them.
    Common(String),
    /// The process helps its parent and has the same name. The text is for when there is no such parent.
    OfParent(String),
}

/// Scripts that load the program whose name follows.
const LOADERS: [&str; 5] = ["ts-node", "tsx", "babel-node", "debugpy", "bundle"];

/// Tools that work on the project in whose folder they run.
#[rustfmt::skip]
const PROJECT_TOOLS: [&str; 16] = [
    "django-admin", "fastapi", "mix", "nest", "next", "next-server", "nodemon", "npm", "nuxt", "pnpm",
    "rake", "sidekiq", "streamlit", "uwsgi", "vite", "yarn",
];

/// Main classes that load an application, and what they are called instead.
const LAUNCHERS: [(&str, &str); 2] =
    [("org.apache.catalina.startup.", "tomcat"), ("org.springframework.boot.loader.", "spring-boot")];

/// The name of a process.
pub(super) fn name(command: &Command<'_>) -> Name {
    let Command { comm, arguments, file, folder } = *command;
    let words: Vec<&str> = match arguments {
        // A title reads like a command line: `node /srv/shop/app.js`.
        [title] if title != file => title.split_ascii_whitespace().collect(),
        arguments => arguments.iter().map(String::as_str).collect(),
    };
    let Some((first, rest)) = words.split_first() else { return Name::Telling(comm.to_owned()) };
    let program =
        base_name(first.trim_start_matches(['-', '['])).split([':', ']']).next().unwrap_or_default();
    if let Some(interpreter) = Interpreter::of(program) {
        return script(interpreter, program, rest, folder);
    }
    // A process that renamed itself keeps that name. `comm` may be cut, and may be the beginning of a title.
    let is_same = !program.is_empty() && (program.starts_with(comm) || comm.starts_with(program));
    let own = if is_same { program } else { comm };
    if let Some(name) = tool(program, rest, folder).or_else(|| tool(own, rest, folder)) {
        return name;
    }
    let file = if file.is_empty() { absolute(folder, first) } else { file.to_owned() };
    // `go run` puts the program into a temporary folder.
    let folder = if file.starts_with("/tmp/go-build") { folder } else { parent(&file) };
    named(own, folder)
}

/// The name of what an interpreter runs.
fn script(interpreter: &Interpreter, program: &str, words: &[&str], folder: &str) -> Name {
    let mut runs = interpreter.what_runs(words);
    while let Some((what, arguments)) = runs {
        let file = base_name(what);
        if let Some(next) = Interpreter::of(without_ending(file)) {
            return script(next, file, arguments, folder);
        }
        if !LOADERS.contains(&file) {
            break;
        }
        runs = interpreter.what_runs(arguments);
    }
    let Some((what, arguments)) = runs.filter(|(what, _)| !is_data(what)) else {
        // Python starts the processes of a pool by `python -c "from multiprocessing.spawn import ..."`.
        let is_helper = words.iter().any(|word| word.starts_with("from multiprocessing."));
        let program = program.to_owned();
        return if is_helper { Name::OfParent(program) } else { Name::Telling(program) };
    };
    let file = base_name(what);
    if let Some(name) = tool(without_ending(file), arguments, folder) {
        return name;
    }
    if let Some((_, launcher)) = LAUNCHERS.iter().find(|(package, _)| what.starts_with(package)) {
        let base = words.iter().find_map(|word| word.strip_prefix("-Dcatalina.base="));
        return in_project(launcher, base.unwrap_or(folder));
    }
    // Modules and classes are searched for in the working directory, as if they were files there.
    let path = absolute(folder, what);
    match base_name(&path) {
        "" => Name::Telling(program.to_owned()),
        file => named(file, parent(&path)),
    }
}

/// Whether an argument that is taken for a program looks like data, and could be a secret.
fn is_data(what: &str) -> bool {
    let file = without_version(base_name(what));
    file.contains('=')
        || is_secret(file.as_bytes(), Ids::Mask)
        || (what.contains("://") && file.contains(['?', '@']))
}

/// The name of a tool that runs something of the user's, which tells more than the tool itself.
fn tool(tool: &str, arguments: &[&str], folder: &str) -> Option<Name> {
    let value = |options: [&str; 2]| {
        arguments.iter().enumerate().find_map(|(at, word)| {
            let word = word.trim_start_matches('(');
            match word.split_once('=') {
                Some((option, value)) if options.contains(&option) => Some(value),
                _ if options.contains(&word) => {
                    arguments.get(at + 1).map(|value| value.trim_end_matches(')'))
                }
                _ => None,
            }
        })
    };
    Some(match tool {
        "gunicorn" | "uvicorn" | "hypercorn" | "daphne" | "granian" | "waitress-serve" => {
            match value(["-n", "--name"]).or_else(|| application(arguments)) {
                Some(application) => named(application, folder),
                None => in_project(tool, folder),
            }
        }
        "flask" => match value(["-A", "--app"]) {
            Some(application) => named(before_colon(application), folder),
            None => in_project(tool, folder),
        },
        "celery" | "celeryd" => match value(["-A", "--app"]) {
            Some(application) => {
                let mut parts: Vec<&str> = before_colon(application).split('.').collect();
                while parts.pop_if(|part| part.starts_with("celery") || is_common(part)).is_some() {}
                let module = parts.join("/");
                in_project("celery", if module.is_empty() { folder } else { &module })
            }
            // `[celeryd: celery@host:ForkPoolWorker-1]`
            None if tool == "celeryd" && !arguments.iter().any(|word| word.contains(":MainProcess")) => {
                Name::OfParent("celery".to_owned())
            }
            None => in_project("celery", folder),
        },
        // `rails server` becomes `puma 6.4.0 (tcp://0.0.0.0:3000) [shop]` once it has started.
        "rails" | "puma" | "unicorn" | "rackup" | "thin" => match place(folder, tool) {
            Some(place) => Name::Telling(place),
            None => Name::Common(tool.to_owned()),
        },
        "php-fpm" => match arguments {
            ["pool", pool] if *pool != "www" => Name::Telling(format!("{pool}/{tool}")),
            _ => Name::Telling(tool.to_owned()),
        },
        "beam.smp" => {
            let is_started = |pair: &&[&str]| pair[0] == "-s" && pair[1] != "elixir";
            let started = || arguments.windows(2).find(is_started).map(|pair| pair[1]);
            match value(["-sname", "-name"]).or_else(started) {
                Some(node) => named(node.split('@').next().unwrap_or(node), folder),
                None => in_project(tool, folder),
            }
        }
        _ if PROJECT_TOOLS.contains(&tool) => in_project(tool, folder),
        _ => return None,
    })
}

/// The module that a server for Python applications runs: `shop.wsgi` of `shop.wsgi:application`.
fn application<'a>(arguments: &[&'a str]) -> Option<&'a str> {
    let is_module = |text: &str| {
        text.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '_')
            && text.chars().all(|letter| letter.is_alphanumeric() || matches!(letter, '_' | '.'))
    };
    // In the title the application stands in brackets: `gunicorn: master [shop.wsgi:application]`.
    let bare = |word: &'a str| word.trim_matches(['[', ']']);
    let mut words = arguments.iter().copied();
    let with_object = words.find_map(|word| {
        let (module, object) = bare(word).split_once(':')?;
        let is_address = ["unix", "fd", "file", "python"].contains(&module);
        let is_object = object.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '_');
        (is_module(module) && is_object && !is_address).then_some(module)
    });
    let in_title = arguments.iter().copied().find(|word| word.starts_with('[')).map(bare);
    // Behind an option it may be a value.
    let last = match arguments {
        [.., before, last] if !before.starts_with('-') => Some(*last),
        _ => None,
    };
    let alone = [in_title, arguments.first().copied(), last];
    with_object.or_else(|| alone.into_iter().flatten().find(|word| is_module(word)))
}

fn before_colon(text: &str) -> &str {
    text.split(':').next().unwrap_or(text)
}

/// The name of a file, module or class, with its place if many others are called so.
fn named(what: &str, folder: &str) -> Name {
    let what = without_version(what);
    if !is_common(&what) {
        return Name::Telling(what);
    }
    in_project(&what, folder)
}

fn in_project(what: &str, folder: &str) -> Name {
    match place(folder, what) {
        Some(place) if place.starts_with(what) => Name::Telling(place),
        Some(place) => Name::Telling(format!("{place}/{what}")),
        None => Name::Common(what.to_owned()),
    }
}

/// The part of a path that says whose files are there: `shop` of `/srv/shop/releases/42/src`, and `shop/api`
/// of `/srv/shop/api`, since other projects may have a folder `api`, too.
pub(super) fn place(folder: &str, what: &str) -> Option<String> {
    let stem = what.split('.').next().unwrap_or(what);
    let mut parts: Vec<&str> = Vec::new();
    for part in folder.rsplit('/').filter(|part| !is_layout(part) && *part != stem) {
        parts.push(part);
        if !is_common(part) || parts.len() == 3 {
            break;
        }
    }
    parts.reverse();
    (!parts.is_empty()).then(|| parts.join("/"))
}

/// `billing-1.4.2-SNAPSHOT.jar` is `billing.jar`: an update does not make it another program.
fn without_version(file: &str) -> String {
    let parts = file.rsplit_once('.').filter(|(_, kind)| ["jar", "war", "dll"].contains(kind));
    let version = parts.and_then(|(stem, kind)| {
        let at = stem
            .match_indices('-')
            .find(|(at, _)| stem[at + 1..].starts_with(|next: char| next.is_ascii_digit()));
        Some(format!("{}.{kind}", &stem[..at?.0]))
    });
    version.unwrap_or_else(|| file.to_owned())
}

/// `npm` of `npm-cli.js`.
fn without_ending(file: &str) -> &str {
    let stem = file.strip_suffix(".js").unwrap_or(file);
    stem.strip_suffix("-cli").unwrap_or(stem)
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(folder, _)| folder)
}

/// A path as seen from a folder, without `.` and `..`.
fn absolute(folder: &str, path: &str) -> String {
    let folder = if path.starts_with('/') { "" } else { folder };
    let mut parts: Vec<&str> = Vec::new();
    for part in folder.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

#[cfg(test)]
mod tests;
