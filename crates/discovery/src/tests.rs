//! Tests of what a node receives from a provider that changes, fails and is reassigned.

use std::sync::{
    Mutex,
    atomic::{AtomicUsize, Ordering},
};

use metaflow_wire::{Resource, ResourceKey, Resources};
use tokio::sync::mpsc;

use super::*;

fn resource(key: &str, name: &str) -> Resource {
    let key = Some(ResourceKey { kind: 11, key: key.to_owned() });
    Resource { key, name: name.to_owned(), ..Default::default() }
}

/// Summarizes a message: `begins web=shop -db ends`.
fn summary(message: &Resources) -> String {
    let begins = message.begins.then(|| "begins".to_owned());
    let resources =
        message.resources.iter().map(|it| format!("{}={}", it.key.as_ref().unwrap().key, it.name));
    let gone = message.gone.iter().map(|key| format!("-{}", key.key));
    let ends = message.ends.then(|| "ends".to_owned());
    begins.into_iter().chain(resources).chain(gone).chain(ends).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn node_receives_a_snapshot_and_then_deltas() {
    let (node, mut reported) = mpsc::channel(100);
    let mut report = Report::new("fake".to_owned(), node, Arc::default());
    let mut all = vec![resource("a", "one"), resource("b", "two")];
    report.snapshot(all.clone()).await.unwrap();
    assert_eq!(summary(&reported.try_recv().unwrap()), "begins a=one b=two ends");
    report.snapshot(all.clone()).await.unwrap();
    assert!(reported.try_recv().is_err(), "nothing has changed");
    all[0].attributes.insert("tag.team".to_owned(), "shop".to_owned());
    all.remove(1);
    report.snapshot(all.clone()).await.unwrap();
    assert_eq!(summary(&reported.try_recv().unwrap()), "a=one -b");
    report.changes([all.remove(0), resource("c", "three")], [resource("b", "").key.unwrap()]).await.unwrap();
    assert_eq!(summary(&reported.try_recv().unwrap()), "c=three");
}

#[tokio::test]
async fn large_snapshot_is_split_into_messages() {
    let (node, mut reported) = mpsc::channel(100);
    let mut report = Report::new("fake".to_owned(), node, Arc::default());
    report.snapshot((0..250).map(|number| resource(&number.to_string(), "pod"))).await.unwrap();
    drop(report);
    let mut messages = Vec::new();
    while let Some(message) = reported.recv().await {
        messages.push((message.begins, message.resources.len(), message.ends));
    }
    assert_eq!(messages, [(true, 100, false), (false, 100, false), (false, 50, true)]);
}

/// A provider that fails a given number of times and then reports one resource.
#[derive(Default)]
struct Fake {
    failures: AtomicUsize,
    attempts: Mutex<usize>,
}

#[tonic::async_trait]
impl DiscoveryProvider for Fake {
    fn name(&self) -> &str {
        "fake"
    }

    async fn watch(&self, report: &mut Report) -> anyhow::Result<Infallible> {
        *self.attempts.lock().unwrap() += 1;
        if self.failures.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
        {
            anyhow::bail!("no answer");
        }
        report.snapshot([resource("a", "one")]).await?;
        std::future::pending().await
    }
}

#[tokio::test]
async fn provider_is_retried_on_failure_and_stopped_when_reassigned() {
    let fake = Arc::new(Fake { failures: AtomicUsize::new(1), attempts: Mutex::default() });
    let mut found = Discovered::default();
    found.sources.insert("fake".to_owned(), Arc::clone(&fake) as Arc<dyn DiscoveryProvider>);
    let sources = DiscoveryProviders::from_channel(watch::channel(found).1);
    let (node, mut reported) = mpsc::channel(100);
    let mut task = ProviderWatchers::new(node);
    let chosen = ["fake".to_owned(), "of a newer release".to_owned()];
    task.assign(&sources, &chosen);
    assert_eq!(summary(&reported.recv().await.unwrap()), "begins a=one ends");
    let status = sources.metrics.sources()["fake"].clone();
    assert_eq!((status.resources, status.reported, status.last_error.as_str()), (1, 1, "no answer"));
    // The provider keeps running and is not restarted.
    task.assign(&sources, &chosen);
    assert_eq!(*fake.attempts.lock().unwrap(), 2);
    task.assign(&sources, &[]);
    task.assign(&sources, &chosen);
    assert_eq!(summary(&reported.recv().await.unwrap()), "begins a=one ends");
}

#[test]
fn configured_region_overrides_cloud_metadata() {
    let key = |kind, key: &str| ResourceKey { kind: kind as u32, key: key.to_owned() };
    let parents = vec![key(Kind::Region, "eu-central-1"), key(Kind::Az, "eu-central-1a")];
    let machine = Resource { key: Some(key(Kind::Chost, "i-1")), parents, ..Default::default() };
    let found = Discovered { machine: Some(machine), ..Discovered::default() };
    let mut sources = DiscoveryProviders::from_channel(watch::channel(found).1);
    let mut check = |region: &str, expected: (&str, &str)| {
        let mut hello = Hello { region: region.to_owned(), ..Hello::default() };
        sources.fill_hello(&mut hello);
        assert_eq!((&*hello.region, &*hello.zone), expected);
        assert_eq!(hello.machine.and_then(|machine| machine.key), Some(key(Kind::Chost, "i-1")));
    };
    check("", ("eu-central-1", "eu-central-1a"));
    check("frankfurt", ("frankfurt", "eu-central-1a"));
}
