//! File-based discovery: reads resources from a JSON file that any script, inventory or cloud tool can write.
//! See docs/discovery.md.

use std::{
    convert::Infallible,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use super::{
    DiscoveryProvider, Report,
    json::{JsonResource, resolve_resources},
    resolver::RESOLVE_INTERVAL,
};

/// How often the file is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum file size, enough for about 100,000 resources.
const BYTES_MAX: u64 = 64 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    /// Name of the provider. Files with the same name on several hosts count as one provider.
    source: String,
    resources: Vec<JsonResource>,
}

struct File {
    path: PathBuf,
    name: String,
}

pub(super) async fn find(path: &Path) -> anyhow::Result<Arc<dyn DiscoveryProvider>> {
    let (name, _) = read(path).await?;
    Ok(Arc::new(File { path: path.to_owned(), name }))
}

#[tonic::async_trait]
impl DiscoveryProvider for File {
    fn name(&self) -> &str {
        &self.name
    }

    async fn watch(&self, report: &mut Report) -> anyhow::Result<Infallible> {
        let path = self.path.display();
        let mut read_at = None;
        loop {
            let changed_at = tokio::fs::metadata(&self.path).await.and_then(|file| file.modified());
            let changed_at = changed_at.with_context(|| format!("failed to read {path}"))?;
            // Host names may resolve to new addresses even if the file is unchanged.
            if read_at.is_none_or(|(at, reported)| {
                at != changed_at || Instant::elapsed(&reported) >= RESOLVE_INTERVAL
            }) {
                let (name, resources) = read(&self.path).await?;
                ensure!(
                    name == self.name,
                    "the source name in {path} changed from {} to {name}: restart the agent",
                    self.name
                );
                let resources = resolve_resources(resources, report).await;
                let resources =
                    resources.with_context(|| format!("failed to read the resources in {path}"))?;
                report.snapshot(resources).await?;
                read_at = Some((changed_at, Instant::now()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn read(path: &Path) -> anyhow::Result<(String, Vec<JsonResource>)> {
    let parse = async {
        let bytes = tokio::fs::metadata(path).await?.len();
        ensure!(bytes <= BYTES_MAX, "the file is larger than {BYTES_MAX} bytes");
        let text = tokio::fs::read_to_string(path).await?;
        let Document { source, resources } = serde_json::from_str(text.trim_start_matches('\u{feff}'))?;
        ensure!(!source.is_empty(), "`source` is empty");
        Ok((format!("file/{source}"), resources))
    };
    parse.await.with_context(|| format!("failed to read the resources in {}", path.display()))
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn changed_file_is_reloaded_and_corrupt_file_removes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("machines.json");
        assert!(find(&path).await.err().unwrap().to_string().contains("machines.json"));
        let write = |resources: &str| {
            std::fs::write(&path, format!(r#"{{ "source": "inventory", "resources": [{resources}] }}"#))
                .unwrap();
        };
        write(r#"{ "kind": "chost", "key": "a" }, { "kind": "chost", "key": "b" }"#);
        let source = find(&path).await.unwrap();
        assert_eq!(source.name(), "file/inventory");
        let marked = dir.path().join("marked.json");
        std::fs::write(&marked, "\u{feff}".to_owned() + &std::fs::read_to_string(&path).unwrap()).unwrap();
        let check = async |files, kubeconfig| {
            let config = crate::config::Sources { files, kubeconfig, ..Default::default() };
            crate::check_files(&config).await.map_err(|error| format!("{error:#}"))
        };
        assert_eq!(check(vec![marked], None).await, Ok(()));
        assert!(check(vec![dir.path().join("gone.json")], None).await.unwrap_err().contains("gone.json"));
        assert!(check(vec![], Some(path.clone())).await.unwrap_err().contains("discovery.kubeconfig"));
        let (node, mut reported) = mpsc::channel(10);
        let mut report = Report::new("file/inventory".to_owned(), node, Arc::default());
        let task = tokio::spawn(async move {
            let Err(error) = source.watch(&mut report).await;
            (error.to_string(), source, report)
        });
        let first = reported.recv().await.unwrap();
        assert_eq!((first.resources.len(), first.begins, first.ends), (2, true, true));
        write("{");
        let (error, source, mut report) = task.await.unwrap();
        assert!(error.contains("machines.json") && reported.try_recv().is_err(), "{error}");
        write(r#"{ "kind": "chost", "key": "a" }"#);
        let task = tokio::spawn(async move { source.watch(&mut report).await });
        let next = reported.recv().await.unwrap();
        assert_eq!((next.resources.len(), next.gone.len(), next.begins), (0, 1, false));
        task.abort();
    }
}
