//! Interpreters and runners: which of their options are followed by a value, so that the first other word is
//! what runs.

/// How an interpreter is told what to run.
pub(super) struct Interpreter {
    /// Without version.
    names: &'static [&'static str],
    letters: Letters,
    /// Options that are followed by a value in the next word.
    with_value: &'static [&'static str],
    /// Options whose value is what runs.
    runs: &'static [&'static str],
    /// Options for a program that stands in the command line itself and has no name.
    inline: &'static [&'static str],
    /// Words that may stand before what runs.
    before: &'static [&'static str],
}

/// Options of one letter. Several can stand in one word, and a value may follow at once: `-uXdev`.
struct Letters {
    /// The value follows at once or in the next word.
    with_value: &'static str,
    /// A value can only follow at once.
    joined: &'static str,
    /// The value is what runs.
    runs: &'static str,
    /// The value is a program that has no name.
    inline: &'static str,
}

const NONE: Letters = Letters { with_value: "", joined: "", runs: "", inline: "" };

#[rustfmt::skip]
const INTERPRETERS: &[Interpreter] = &[
    Interpreter {
        names: &["python", "pypy"],
        letters: Letters { with_value: "WXQ", runs: "m", inline: "c", ..NONE },
        with_value: &["--check-hash-based-pycs", "--listen"],
        runs: &[], inline: &["-"], before: &[],
    },
    Interpreter {
        names: &["node", "nodejs", "bun"],
        letters: Letters { with_value: "rC", inline: "ep", ..NONE },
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
        letters: Letters { with_value: "cL", ..NONE },
        with_value: &["--cert", "--config", "--import-map", "--location", "--lock", "--log-level", "--seed"],
        runs: &[], inline: &["eval", "repl"], before: &["run", "serve"],
    },
    // The list is that of the launcher (`IsWhiteSpaceOption`). With `-jar` the next word that is no option is
    // an archive, without it a class or a source file.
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
        letters: NONE,
        with_value: &[
            "--runtimeconfig", "--depsfile", "--additionalprobingpath", "--additional-deps", "--roll-forward",
            "--fx-version", "--launch-profile", "-c", "--configuration", "-f", "--framework", "--config",
        ],
        runs: &["--project"], inline: &["build", "test", "publish", "restore", "msbuild"],
        before: &["exec", "run", "watch"],
    },
    Interpreter {
        names: &["ruby", "jruby"],
        letters: Letters { with_value: "CEIXr", joined: "FKTWix", inline: "e", ..NONE },
        with_value: &[
            "--enable", "--disable", "--encoding", "--external-encoding", "--internal-encoding",
            "--backtrace-limit",
        ],
        runs: &[], inline: &["-"], before: &["exec"],
    },
    Interpreter {
        names: &["perl"],
        letters: Letters { with_value: "I", joined: "CDFMVdimx", inline: "eE", ..NONE },
        with_value: &[], runs: &[], inline: &["-"], before: &[],
    },
    Interpreter {
        names: &["php"],
        letters: Letters { with_value: "cdStz", runs: "fF", inline: "rRBE", ..NONE },
        with_value: &["--php-ini", "--define", "--docroot", "--server", "--zend-extension"],
        runs: &["--file"], inline: &["--run", "--"], before: &[],
    },
    Interpreter {
        names: &["sh", "bash", "dash", "zsh", "ksh", "ash"],
        letters: Letters { with_value: "oO", inline: "cs", ..NONE },
        with_value: &["+o", "+O", "--rcfile", "--init-file"],
        runs: &[], inline: &[], before: &[],
    },
    // Runners start what their command line names, and wait for it.
    Interpreter {
        names: &["uv", "poetry", "pipenv", "pdm", "rye", "hatch"],
        letters: Letters { with_value: "pCPe", runs: "m", ..NONE },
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
        letters: Letters { with_value: "p", inline: "c", ..NONE },
        with_value: &["--package", "--from", "--with", "--python"],
        runs: &[], inline: &["--call"], before: &[],
    },
];

/// What the options in one word are followed by.
enum Next<'a> {
    Options,
    Value,
    What(Option<&'a str>),
    Inline,
}

impl Letters {
    fn read<'a>(&self, letters: &'a str) -> Next<'a> {
        for (at, letter) in letters.char_indices() {
            let rest = Some(&letters[at + letter.len_utf8()..]).filter(|rest| !rest.is_empty());
            if self.inline.contains(letter) {
                return Next::Inline;
            }
            if self.runs.contains(letter) {
                return Next::What(rest);
            }
            if self.with_value.contains(letter) {
                return if rest.is_some() { Next::Options } else { Next::Value };
            }
            if self.joined.contains(letter) {
                break;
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

    /// What runs, and its arguments.
    pub(super) fn what_runs<'w, 'a>(&self, words: &'w [&'a str]) -> Option<(&'a str, &'w [&'a str])> {
        let (mut at, mut is_after_unknown, mut is_unsure) = (0, false, false);
        while let Some(word) = words.get(at) {
            at += 1;
            let may_be_value = std::mem::take(&mut is_after_unknown);
            match self.read(word) {
                Next::Options => is_after_unknown = may_take_value(word),
                // This may be the option's value, and thus a secret. If it is the program instead, the
                // following words are its arguments. From here on, only what looks like a script is safe.
                Next::What(Some(what))
                    if what == *word && (may_be_value || is_unsure) && !is_script(what) =>
                {
                    is_unsure = true;
                }
                Next::Value => at += 1,
                Next::What(Some(what)) => return Some((what, words.get(at..)?)),
                Next::What(None) => return Some((*words.get(at)?, words.get(at + 1..)?)),
                Next::Inline => return None,
            }
        }
        None
    }

    fn read<'a>(&self, word: &'a str) -> Next<'a> {
        if self.inline.contains(&word) {
            return Next::Inline;
        }
        if self.with_value.contains(&word) {
            return Next::Value;
        }
        if self.runs.contains(&word) || word == "--" {
            return Next::What(None);
        }
        if let Some((option, what)) = word.split_once('=')
            && self.runs.contains(&option)
        {
            return Next::What(Some(what));
        }
        match word.strip_prefix('-') {
            Some(letters) if !letters.starts_with('-') => self.letters.read(letters),
            Some(_) => Next::Options,
            None if word.starts_with(['+', '@']) || self.before.contains(&word) => Next::Options,
            None => Next::What(Some(word)),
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
