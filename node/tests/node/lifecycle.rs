//! Startup failures, and the ways in which a node can stop.

use std::process::Stdio;

use tokio::process::Command;

use crate::test_node::{Node, TEST_TIMEOUT, configure, program};

/// Runs a node that must fail to start, and returns its stderr.
pub(crate) async fn failed_start(arguments: &[&std::ffi::OsStr], engine: Option<&str>) -> String {
    let mut command = Command::new(program());
    command.arg("node").args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    if let Some(engine) = engine {
        command.env("METAFLOW_ENGINE", engine);
    }
    let output =
        tokio::time::timeout(TEST_TIMEOUT, command.output()).await.expect("the command exits").unwrap();
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test]
async fn second_node_on_same_directory_or_ports_fails_clearly() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let config = dir.path().join("node.toml");
    let text = failed_start(&["--config".as_ref(), config.as_ref()], None).await;
    assert!(text.contains("in use by process"), "{text}");
    let elsewhere = dir.path().join("elsewhere");
    let arguments = ["--config".as_ref(), config.as_os_str(), "--data-dir".as_ref(), elsewhere.as_os_str()];
    let text = failed_start(&arguments, None).await;
    assert!(text.contains("http.listen") && text.contains("in use"), "{text}");
    node.terminate().await;
}

#[tokio::test]
async fn missing_engine_error_explains_how_to_install_it() {
    let dir = tempfile::tempdir().unwrap();
    let config = configure(dir.path(), "").config_file();
    let text = failed_start(&["--config".as_ref(), config.as_ref()], Some("/no/such/libchdb.so")).await;
    assert!(text.contains("/no/such/libchdb.so") && text.contains("./dev engine"), "{text}");
}

#[tokio::test]
async fn node_restarts_after_kill_9() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let mut node = Node::start(dir.path()).await;
        let agent = node.agent_id("machine-1").await;
        assert_eq!(agent, node.agent_id("machine-1").await);
        node.process.kill().await.unwrap();
    }
    let node = Node::start(dir.path()).await;
    node.terminate().await;
}

#[tokio::test]
async fn pipeline_stops_without_being_aborted() {
    let dir = tempfile::tempdir().unwrap();
    Node::start(dir.path()).await.terminate().await;
    let log = std::fs::read_to_string(dir.path().join("node.log")).unwrap();
    assert!(log.contains("stopped") && !log.contains("did not stop in time"), "{log}");
}

#[tokio::test]
async fn completions_and_man_page_are_generated() {
    for (arguments, part) in [
        (&["completion", "bash"][..], "complete -F _metaflow"),
        (&["completion", "zsh"], "#compdef metaflow"),
        (&["completion", "fish"], "complete -c metaflow"),
        (&["man"], ".TH metaflow 1"),
    ] {
        let output = Command::new(program()).args(arguments).output().await.unwrap();
        assert_eq!(output.status.code(), Some(0));
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(text.contains(part), "{arguments:?}: {}", &text[..text.len().min(300)]);
    }
}
