//! Keeps the documents of operators equal on all nodes: changes are sent at once, and all documents are
//! compared regularly.

use std::{net::SocketAddr, time::Duration};

use metaflow_actors::metadata::replicated_settings::{BUCKETS, ReplicatedSetting, Stamp};
use metaflow_wire::{self as wire, CompareDocumentsRequest, CompareDocumentsResponse, TellDocumentsRequest};
use tonic::Status;

use super::{Fleet, MissingNode};

/// Time between two comparisons.
const ROUND: Duration = Duration::from_secs(1);
/// Time that a node has to receive a change. The operator who made the change waits for this.
const TELL_WITHIN: Duration = Duration::from_secs(2);
const COMPARE_WITHIN: Duration = Duration::from_secs(10);
/// Largest size of the documents in one message.
const BYTES_MAX: usize = 2 << 20;

impl Fleet {
    /// Compares documents with one other node per round, until the task is aborted.
    pub(crate) async fn keep_alike(self) {
        let mut rounds = tokio::time::interval(ROUND);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for round in 0_usize.. {
            rounds.tick().await;
            let others = self.peers.others();
            let Some((_, address)) = others.get(round % others.len().max(1)) else { continue };
            let compared = tokio::time::timeout(COMPARE_WITHIN, self.compare(*address)).await;
            if let Ok(Err(status)) = compared {
                tracing::debug!(%address, %status, "failed to compare documents with another node");
            }
        }
    }

    /// Exchanges documents with another node until both have the same.
    async fn compare(&self, address: SocketAddr) -> Result<(), Status> {
        let mut client = self.peers.fleet(address)?;
        // Each exchange settles at least one bucket.
        for _ in 0..BUCKETS {
            let request = CompareDocumentsRequest { digests: self.registry.documents().digests() };
            let CompareDocumentsResponse { buckets, documents } =
                client.compare_documents(request).await?.into_inner();
            let buckets: Vec<usize> = buckets.into_iter().map(|bucket| bucket as usize).collect();
            if buckets.is_empty() || buckets.iter().any(|bucket| *bucket >= BUCKETS) {
                return Ok(());
            }
            let theirs: Vec<ReplicatedSetting> = documents.into_iter().filter_map(from_wire).collect();
            let known = theirs.clone();
            self.learn(theirs).await?;
            let ours = self.registry.documents().read_buckets(&buckets, usize::MAX).1;
            let lacking = ours.into_iter().filter(|document| !known.contains(document)).collect();
            for documents in parts(lacking) {
                client.tell_documents(TellDocumentsRequest { documents }).await?;
            }
        }
        Ok(())
    }

    /// Answers the digests of another node with the documents of the buckets that differ.
    pub(crate) fn compared(&self, theirs: &[u64]) -> CompareDocumentsResponse {
        let own = self.registry.documents().digests();
        // A node of another release may use another number of buckets. Then all of them count as different.
        let differing: Vec<usize> =
            (0..BUCKETS).filter(|bucket| theirs.get(*bucket) != own.get(*bucket)).collect();
        if differing.is_empty() {
            return CompareDocumentsResponse::default();
        }
        let (buckets, documents) = self.registry.documents().read_buckets(&differing, BYTES_MAX);
        CompareDocumentsResponse {
            buckets: buckets.into_iter().filter_map(|bucket| u32::try_from(bucket).ok()).collect(),
            documents: documents.into_iter().map(to_wire).collect(),
        }
    }

    /// Stores documents that another node has sent.
    pub(crate) async fn told(&self, documents: Vec<wire::Document>) -> Result<(), Status> {
        self.learn(documents.into_iter().filter_map(from_wire).collect()).await
    }

    async fn learn(&self, documents: Vec<ReplicatedSetting>) -> Result<(), Status> {
        let registry = self.registry.clone();
        tokio::task::spawn_blocking(move || registry.merge(documents))
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map(drop)
            .map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Sends documents to all other nodes at once. Returns the nodes that did not receive them.
    pub(super) async fn tell(&self, documents: Vec<ReplicatedSetting>) -> Vec<MissingNode> {
        let messages = parts(documents);
        let telling = self.peers.others().into_iter().map(async |(node, address)| {
            let tell = async {
                let mut client = self.peers.fleet(address)?;
                for documents in messages.clone() {
                    client.tell_documents(TellDocumentsRequest { documents }).await?;
                }
                Ok::<_, Status>(())
            };
            let told = tokio::time::timeout(TELL_WITHIN, tell).await;
            let told = told.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer came in time")));
            told.err().map(|status| MissingNode {
                node_id: node.get(),
                address,
                reason: status.message().to_owned(),
            })
        });
        futures::future::join_all(telling).await.into_iter().flatten().collect()
    }
}

/// Splits documents into messages of limited size.
fn parts(documents: Vec<ReplicatedSetting>) -> Vec<Vec<wire::Document>> {
    let mut parts: Vec<Vec<wire::Document>> = Vec::new();
    let mut bytes = usize::MAX;
    for document in documents {
        let own = document.key.len() + document.body.as_ref().map_or(0, String::len) + 64;
        if bytes.saturating_add(own) > BYTES_MAX {
            parts.push(vec![]);
            bytes = 0;
        }
        bytes += own;
        if let Some(part) = parts.last_mut() {
            part.push(to_wire(document));
        }
    }
    parts
}

fn to_wire(document: ReplicatedSetting) -> wire::Document {
    let ReplicatedSetting { key, stamp: Stamp { counter, node }, body } = document;
    wire::Document { key, counter, node: node.into(), body }
}

fn from_wire(document: wire::Document) -> Option<ReplicatedSetting> {
    let wire::Document { key, counter, node, body } = document;
    Some(ReplicatedSetting { key, stamp: Stamp { counter, node: u16::try_from(node).ok()? }, body })
}
