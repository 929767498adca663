//! The documentation's commands and configuration files, checked against this binary.

use std::path::{Path, PathBuf};

use clap::CommandFactory as _;
use metaflow_node::cli::Cli;
use metaflow_testkit::reference;

use crate::{secure::run, test_node::program};

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs")
}

/// The code blocks of a page, each with its language.
fn blocks(page: &Path) -> Vec<(String, String)> {
    let text = std::fs::read_to_string(page).unwrap();
    let fenced = text.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    fenced.map(|(language, code)| (language.to_owned(), code.to_owned())).collect()
}

/// The first code block that contains `part`.
pub(crate) fn block(page: &str, part: &str) -> String {
    let found = blocks(&docs().join(page)).into_iter().find(|(_, code)| code.contains(part));
    found.unwrap_or_else(|| panic!("{page} has no code block with {part}")).1
}

/// Splits a script into commands and those into words. Redirections and comments are left out.
fn commands(script: &str) -> Vec<Vec<String>> {
    let (mut commands, mut words, mut word) = (Vec::new(), Vec::new(), None::<String>);
    let (mut quote, mut is_skipping) = (None, false);
    for next in script.replace("\\\n", " ").chars().chain(['\n']) {
        match (quote, next) {
            _ if is_skipping && next != '\n' => {}
            (Some(open), _) if open == next => quote = None,
            (None, '\'' | '"') => (quote, word) = (Some(next), word.or_else(|| Some(String::new()))),
            (None, '#' | '>' | '<') if word.is_none() => is_skipping = true,
            (None, ' ') => words.extend(word.take()),
            (None, '\n' | '|' | ';' | '&' | '(' | ')') => {
                words.extend(word.take());
                commands.push(std::mem::take(&mut words));
                is_skipping = false;
            }
            _ => word.get_or_insert_default().push(next),
        }
    }
    commands
}

#[test]
fn documented_commands_have_valid_arguments() {
    let directories = [docs(), docs().join("receivers"), docs().join("..")];
    let files = directories.iter().flat_map(|it| it.read_dir().unwrap()).map(|entry| entry.unwrap().path());
    let (mut checked, mut wrong) = (0, Vec::new());
    for page in files.filter(|path| path.extension().is_some_and(|it| it == "md")) {
        let scripts = blocks(&page).into_iter().filter(|(language, _)| language == "sh");
        for words in scripts.flat_map(|(_, script)| commands(&script)) {
            let words = match &words[..] {
                [sudo, user, _, rest @ ..] if sudo == "sudo" && user == "-u" => rest,
                [sudo, rest @ ..] if sudo == "sudo" => rest,
                all => all,
            };
            if words.first().is_some_and(|first| first == "metaflow") {
                checked += 1;
                let error = Cli::check(words).err();
                wrong.extend(error.map(|error| format!("{}: {}\n{error}", page.display(), words.join(" "))));
            }
        }
    }
    assert!(wrong.is_empty() && checked > 50, "{checked} commands:\n{}", wrong.join("\n"));
}

#[tokio::test]
async fn production_guide_creates_everything_that_its_configurations_need() {
    let dir = tempfile::tempdir().unwrap();
    let etc = dir.path().join("secrets");
    let script = block("production.md", "cert bootstrap");
    let script = format!("metaflow() {{ {:?} \"$@\"; }}\n{script}", program());
    let mut shell = tokio::process::Command::new("sh");
    let output = shell.args(["-ec", &script]).current_dir(dir.path()).output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let node = block("production.md", "# /etc/metaflow/node.toml");
    let node = node.replace("/etc/metaflow", etc.to_str().unwrap());
    let file = dir.path().join("node.toml");
    let check = async |text: &str| {
        std::fs::write(&file, text).unwrap();
        run(&["node", "--config", file.to_str().unwrap(), "--check-config"]).await
    };
    let (code, text) = check(&node).await;
    assert!(code == Some(0) && text.contains("the configuration is valid"), "{text}");
    for (right, wrong, parts) in [
        ("node_id = 1", "node_id = 0", ["node_id", "must be 1 to 1023"]),
        ("seeds =", "seed =", ["`seed`", "`seeds`"]),
        ("tokens_file", "# tokens_file", ["http.listen", "set http.tokens_file"]),
        ("/store-password", "/typo", ["store.password_file", "typo"]),
    ] {
        let (code, text) = check(&node.replace(right, wrong)).await;
        let is_named = text.contains(file.to_str().unwrap()) && parts.iter().all(|part| text.contains(part));
        assert!(code == Some(1) && is_named, "{text}");
    }
    let agent = metaflow_agent_config::Config::parse(&block("production.md", "# /etc/metaflow/agent.toml"));
    let metaflow_agent_config::Tls { ca, certificate, key } = agent.unwrap().tls;
    for path in [ca, certificate, key].into_iter().flatten() {
        assert!(etc.join(path.strip_prefix("/etc/metaflow").unwrap()).exists(), "{}", path.display());
    }
}

#[test]
fn settings_references_are_current() {
    for (title, program) in [("Node settings", "node"), ("Agent settings", "agent")] {
        let file = format!("{program}.toml");
        let sample = std::fs::read_to_string(docs().join("../deploy").join(&file)).unwrap();
        let page = reference::settings::render(title, &file, &sample);
        reference::check(&format!("reference/{program}-settings.md"), &page);
    }
}

#[test]
fn command_reference_is_current() {
    let exit_codes = "\
## Exit codes

* 0: success
* 1: invalid usage or configuration, or the command failed
* 2: the node is unreachable
* 3: the node responded, but something is missing, unhealthy or incomplete
* 4: refused as unsafe";
    reference::check("reference/metaflow.md", &reference::commands::render(Cli::command(), exit_codes));
}

#[test]
fn http_references_are_current() {
    let openapi = metaflow_node::openapi();
    reference::check("reference/openapi.json", &(openapi.to_pretty_json().unwrap() + "\n"));
    let document = serde_json::to_value(openapi).unwrap();
    let scope = |path: &str, method: &str| &document["paths"][path][method]["security"][0]["token"][0];
    assert_eq!([scope("/v1/wal", "get"), scope("/v1/audit", "get")], ["read", "admin"]);
    let page = reference::http::render(include_str!("docs/http_introduction.txt"), &document);
    reference::check("reference/http-api.md", &page);
}
