//! Command-line syntax of interpreters and runners: which options take a value, so that the first remaining
//! word is the program.

/// An interpreter's command-line syntax.
pub(super) struct Interpreter {
    /// Executable names, without a version.
    names: &'static [&'static str],
    letters: ShortOptions,
    /// Options that take a value in the next word.
    with_value: &'static [&'static str],
    /// Options whose value is the program to run.
    runs: &'static [&'static str],
    /// Options that introduce an inline program, which has no name.
    inline: &'static [&'static str],
    /// Words that may precede the program.
    before: &'static [&'static str],
}

/// Single-letter options. Several can share one word, and a value may be attached: `-uXdev`.
struct ShortOptions {
    /// The value is attached or in the next word.
    with_value: &'static str,
    /// The value can only be attached.
    joined: &'static str,
    /// The value is the program to run.
    runs: &'static str,
    /// The value is an inline program.
    inline: &'static str,
    /// Those known to take no value. `None` if the lists above have all that take one.
    flags: Option<&'static str>,
}

const NONE: ShortOptions = ShortOptions { with_value: "", joined: "", runs: "", inline: "", flags: None };

#[rustfmt::skip]
const INTERPRETERS: &[Interpreter] = &[
    Interpreter {
        names: &["python", "pypy"],
        letters: ShortOptions { with_value: "WXQ", runs: "m", inline: "c", ..NONE },
        with_value: &["--check-hash-based-pycs", "--listen"],
        runs: &[], inline: &["-"], before: &[],
    },
    Interpreter {
        names: &["node", "nodejs", "bun"],
        letters: ShortOptions { with_value: "rC", inline: "ep", flags: Some("bci"), ..NONE },
        with_value: &[
            "--allow-fs-read", "--allow-fs-write", "--conditions", "--config", "--cpu-prof-dir",
            "--cpu-prof-interval", "--cpu-prof-name", "--cwd", "--diagnostic-dir", "--disable-warning",
            "--dns-result-order", "--env-file", "--env-file-if-exists", "--experimental-default-type",
            "--experimental-loader", "--heap-prof-dir", "--heap-prof-interval", "--heap-prof-name",
            "--heapsnapshot-near-heap-limit", "--heapsnapshot-signal", "--icu-data-dir", "--import",
            "--input-type", "--inspect-port", "--loader", "--localstorage-file", "--max-http-header-size",
            "--openssl-config", "--preload", "--redirect-warnings", "--report-dir", "--report-directory",
            "--report-filename", "--report-signal", "--require", "--secure-heap", "--secure-heap-min",
            "--title", "--tls-cipher-list", "--tls-keylog", "--trace-event-categories",
            "--trace-event-file-pattern", "--unhandled-rejections", "--v8-pool-size", "--watch-path",
        ],
        runs: &[], inline: &["--eval", "--print", "-"], before: &["run", "inspect"],
    },
    Interpreter {
        names: &["deno"],
        letters: ShortOptions { with_value: "cL", flags: Some("AENPRSWqr"), ..NONE },
        with_value: &["--cert", "--config", "--import-map", "--location", "--lock", "--log-level", "--seed"],
        runs: &[], inline: &["eval", "repl"], before: &["run", "serve"],
    },
    // This list comes from the launcher (`IsWhiteSpaceOption`). With `-jar`, the next non-option word is an
    // archive; without it, a class or source file.
    Interpreter {
        names: &["java"],
        letters: NONE,
        with_value: &[
            "-cp", "-classpath", "--class-path", "-p", "--module-path", "--upgrade-module-path",
            "--add-modules", "--limit-modules", "--add-opens", "--add-exports", "--add-reads",
            "--patch-module", "--enable-native-access", "--source", "-d", "--describe-module",
        ],
        runs: &["-m", "--module"], inline: &[], before: &[],
    },
    Interpreter {
        names: &["dotnet", "mono"],
        letters: ShortOptions { flags: Some("d"), ..NONE },
        with_value: &[
            "--runtimeconfig", "--depsfile", "--additionalprobingpath", "--additional-deps", "--roll-forward",
            "--fx-version", "--launch-profile", "-c", "--configuration", "-f", "--framework", "--config",
        ],
        runs: &["--project"], inline: &["build", "test", "publish", "restore", "msbuild"],
        before: &["exec", "run", "watch"],
    },
    Interpreter {
        names: &["ruby", "jruby"],
        letters: ShortOptions { with_value: "CEIXr", joined: "FKTWix", inline: "e", ..NONE },
        with_value: &[
            "--enable", "--disable", "--encoding", "--external-encoding", "--internal-encoding",
            "--backtrace-limit",
        ],
        runs: &[], inline: &["-"], before: &["exec"],
    },
    Interpreter {
        names: &["perl"],
        letters: ShortOptions { with_value: "I", joined: "CDFMVdimx", inline: "eE", ..NONE },
        with_value: &[], runs: &[], inline: &["-"], before: &[],
    },
    Interpreter {
        names: &["php"],
        letters: ShortOptions { with_value: "cdStz", runs: "fF", inline: "rRBE", ..NONE },
        with_value: &["--php-ini", "--define", "--docroot", "--server", "--zend-extension"],
        runs: &["--file"], inline: &["--run", "--"], before: &[],
    },
    Interpreter {
        names: &["sh", "bash", "dash", "zsh", "ksh", "ash"],
        letters: ShortOptions { with_value: "oO", inline: "cs", ..NONE },
        with_value: &["+o", "+O", "--rcfile", "--init-file"],
        runs: &[], inline: &[], before: &[],
    },
    // Runners start the program on their command line and wait for it.
    Interpreter {
        names: &["uv", "poetry", "pipenv", "pdm", "rye", "hatch"],
        letters: ShortOptions { with_value: "pCPe", runs: "m", flags: Some("Unqsv"), ..NONE },
        with_value: &[
            "--with", "--with-editable", "--with-requirements", "--python", "--project", "--directory",
            "--extra", "--group", "--only-group", "--package", "--env-file", "--env", "--index",
            "--default-index", "--index-url", "--config-file", "--cache-dir",
        ],
        runs: &["--module"],
        inline: &[
            "add", "build", "cache", "env", "init", "install", "lock", "pip", "publish", "remove", "shell",
            "sync", "tool", "update", "venv",
        ],
        before: &["run"],
    },
    Interpreter {
        names: &["npx", "bunx", "uvx"],
        letters: ShortOptions { with_value: "p", inline: "c", flags: Some("nqvy"), ..NONE },
        with_value: &["--package", "--from", "--with", "--python"],
        runs: &[], inline: &["--call"], before: &[],
    },
];

/// What follows the options in a word.
enum Next<'a> {
    Options,
    /// The next word may be the value of an option that is not in the tables.
    Unknown,
    Value,
    Program(Option<&'a str>),
    Inline,
}

impl ShortOptions {
    fn read<'a>(&self, letters: &'a str) -> Next<'a> {
        for (at, letter) in letters.char_indices() {
            let rest = Some(&letters[at + letter.len_utf8()..]).filter(|rest| !rest.is_empty());
            if self.inline.contains(letter) {
                return Next::Inline;
            }
            if self.runs.contains(letter) {
                return Next::Program(rest);
            }
            if self.with_value.contains(letter) {
                return if rest.is_some() { Next::Options } else { Next::Value };
            }
            if self.joined.contains(letter) {
                break;
            }
            if self.flags.is_some_and(|flags| !flags.contains(letter)) {
                return Next::Unknown;
            }
        }
        Next::Options
    }
}

impl Interpreter {
    pub(super) fn of(program: &str) -> Option<&'static Self> {
        let name = program.trim_end_matches(|letter: char| letter.is_ascii_digit() || letter == '.');
        INTERPRETERS.iter().find(|interpreter| interpreter.names.contains(&name))
    }

    /// The program that is run, and its arguments.
    pub(super) fn find_program<'w, 'a>(&self, words: &'w [&'a str]) -> Option<(&'a str, &'w [&'a str])> {
        let (mut at, mut is_after_unknown, mut is_unsure) = (0, false, false);
        while let Some(word) = words.get(at) {
            at += 1;
            let may_be_value = std::mem::take(&mut is_after_unknown);
            match self.read(word) {
                Next::Options => is_after_unknown = may_take_value(word),
                Next::Unknown => is_after_unknown = true,
                // This may be the option's value, and thus a secret. If it is the program instead, the
                // following words are its arguments. From here on, only what looks like a script is safe.
                Next::Program(Some(what))
                    if what == *word && (may_be_value || is_unsure) && !is_script(what) =>
                {
                    is_unsure = true;
                }
                Next::Value => at += 1,
                Next::Program(Some(what)) => return Some((what, words.get(at..)?)),
                Next::Program(None) => return Some((*words.get(at)?, words.get(at + 1..)?)),
                Next::Inline => return None,
            }
        }
        None
    }

    fn read<'a>(&self, word: &'a str) -> Next<'a> {
        if self.inline.contains(&word.split_once('=').map_or(word, |(option, _)| option)) {
            return Next::Inline;
        }
        if self.with_value.contains(&word) {
            return Next::Value;
        }
        if self.runs.contains(&word) || word == "--" {
            return Next::Program(None);
        }
        if let Some((option, what)) = word.split_once('=')
            && self.runs.contains(&option)
        {
            return Next::Program(Some(what));
        }
        match word.strip_prefix('-') {
            Some(letters) if !letters.starts_with('-') => self.letters.read(letters),
            Some(_) => Next::Options,
            None if word.starts_with(['+', '@']) || self.before.contains(&word) => Next::Options,
            None => Next::Program(Some(word)),
        }
    }
}

/// Whether an option that is not in the tables may have its value in the next word.
fn may_take_value(word: &str) -> bool {
    let flags = ["--no-", "--enable-", "--allow-", "--yes", "--frozen", "--locked", "--quiet", "--login"];
    word.starts_with("--") && !word.contains('=') && !flags.iter().any(|flag| word.starts_with(flag))
}

fn is_script(word: &str) -> bool {
    let extensions = ["py", "js", "mjs", "cjs", "ts", "rb", "pl", "php", "sh", "jar", "war", "dll", "exe"];
    word.rsplit_once('.').is_some_and(|(_, extension)| extensions.contains(&extension))
        || word.starts_with("./")
        || word.contains("bin/")
}
