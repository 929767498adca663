//! A test agent that keeps a ledger: it sends known request rows and records which batches the node
//! acknowledged, so that a test can compare this with what is stored.
//!
//! It follows the protocol like a real agent: it numbers its batches and, after a stream breaks, resends the
//! uncommitted ones marked as resent. It captures nothing; its rows are synthetic.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_wire::{
    Batch, Columns, Hello, IngestAck, PROTOCOL_VERSION, SyncRequest, SyncResponse,
    agent_service_client::AgentServiceClient, encode_batch, seq, sync_request, sync_response, zigzag,
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Streaming,
    transport::{Channel, Endpoint},
};

/// Maximum number of batches in flight, and the size of a stream's queue.
const WINDOW: usize = 128;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

/// A test agent and the state of its batches.
#[derive(Debug)]
pub struct LedgerAgent {
    pub agent_id: u32,
    machine_id: String,
    generation: u32,
    rows_per_batch: u32,
    /// Timestamp of all rows, in Unix seconds.
    second: u64,
    next: u32,
    last: u32,
    /// Uncommitted batches. The value is true once the batch has been handed to a stream.
    in_flight: BTreeMap<u64, bool>,
    pub received: BTreeSet<u64>,
    pub committed: BTreeSet<u64>,
    /// Number of broken streams.
    pub breaks: u32,
    /// `None` for plaintext.
    pub tls: Option<metaflow_tls::Client>,
    /// How long the agent waits for a response before trying another node.
    pub response_timeout: Duration,
    /// Maximum number of batches that are sent but not committed.
    pub in_flight_max: usize,
    protocol_version: u32,
    /// The proof that the node sent with the agent ID.
    proof: Vec<u8>,
}

impl LedgerAgent {
    /// An agent that will send `batches` batches.
    pub fn new(machine_id: &str, generation: u32, batches: u32, rows_per_batch: u32, second: u64) -> Self {
        Self {
            agent_id: 0,
            machine_id: machine_id.to_owned(),
            generation,
            rows_per_batch,
            second,
            next: 0,
            last: batches,
            in_flight: BTreeMap::new(),
            received: BTreeSet::new(),
            committed: BTreeSet::new(),
            breaks: 0,
            tls: None,
            response_timeout: RESPONSE_TIMEOUT,
            in_flight_max: WINDOW,
            protocol_version: PROTOCOL_VERSION,
            proof: Vec::new(),
        }
    }

    /// The ID by which nodes and rows identify this agent.
    pub fn machine_id(&self) -> &str {
        &self.machine_id
    }

    /// Announces a different protocol version, like an agent from another release.
    pub fn set_protocol_version(&mut self, version: u32) {
        self.protocol_version = version;
    }

    /// Sends only Hello to the node.
    pub async fn register(&mut self, server: &str) -> Result<()> {
        let mut client = self.connect(server).await?;
        let (hello_sender, hellos) = mpsc::channel(1);
        self.hello(&mut client, &hello_sender, hellos).await.map(drop)
    }

    pub fn is_done(&self) -> bool {
        self.next == self.last && self.in_flight.is_empty()
    }

    /// Limits the total number of batches. Batches that were already started are still sent.
    pub fn send_no_more_than(&mut self, batches: u32) {
        self.last = self.next.max(batches.min(self.last));
    }

    /// Sends until everything is committed, reconnecting as often as needed. `server` is called for each new
    /// connection.
    pub async fn run(&mut self, server: impl Fn() -> String, deadline: Duration) -> Result<()> {
        let sending = async {
            while !self.is_done() {
                if self.session(&server()).await.is_err() {
                    self.breaks += 1;
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        };
        timeout(deadline, sending).await.context("timed out before all batches were committed")
    }

    /// Sends over one connection until it breaks or everything is committed.
    async fn session(&mut self, server: &str) -> Result<()> {
        let mut client = self.connect(server).await?;
        let (hello_sender, hellos) = mpsc::channel(1);
        let _responses = self.hello(&mut client, &hello_sender, hellos).await?;
        let (sender, batches) = mpsc::channel(WINDOW);
        let mut acks =
            timeout(self.response_timeout, client.ingest(ReceiverStream::new(batches))).await??.into_inner();
        let resend: Vec<u64> = self.in_flight.keys().copied().collect();
        for seq in resend {
            self.send(&sender, seq).await?;
        }
        while !self.is_done() {
            while self.next < self.last && self.in_flight.len() < self.in_flight_max {
                let seq = seq(self.generation, self.next);
                self.next += 1;
                self.in_flight.insert(seq, false);
                self.send(&sender, seq).await?;
            }
            let ack =
                timeout(self.response_timeout, acks.message()).await??.context("the Ingest stream ended")?;
            self.handle_ack(&ack)?;
        }
        Ok(())
    }

    async fn connect(&self, server: &str) -> Result<AgentServiceClient<Channel>> {
        let endpoint = Endpoint::from_shared(server.to_owned())?;
        let channel = match &self.tls {
            Some(tls) => {
                timeout(self.response_timeout, endpoint.connect_with_connector(tls.connector())).await
            }
            None => timeout(self.response_timeout, endpoint.connect()).await,
        };
        Ok(AgentServiceClient::new(channel??))
    }

    /// Opens a control stream, which stays open as long as `hello_sender` and the returned stream exist.
    async fn hello(
        &mut self,
        client: &mut AgentServiceClient<Channel>,
        hello_sender: &mpsc::Sender<SyncRequest>,
        hellos: mpsc::Receiver<SyncRequest>,
    ) -> Result<Streaming<SyncResponse>> {
        let hello = Hello {
            protocol_version: self.protocol_version,
            key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
            machine_id: self.machine_id.clone(),
            hostname: self.machine_id.clone(),
            agent_id: self.agent_id,
            agent_id_proof: self.proof.clone(),
            ..Default::default()
        };
        hello_sender.send(SyncRequest { body: Some(sync_request::Body::Hello(hello)) }).await?;
        let mut responses =
            timeout(self.response_timeout, client.sync(ReceiverStream::new(hellos))).await??.into_inner();
        let response =
            timeout(self.response_timeout, responses.message()).await??.context("the Sync stream ended")?;
        let Some(sync_response::Body::Welcome(welcome)) = response.body else {
            anyhow::bail!("the first response is not a Welcome")
        };
        ensure!(self.agent_id == 0 || self.agent_id == welcome.agent_id, "the agent ID changed");
        self.agent_id = welcome.agent_id;
        self.proof = welcome.agent_id_proof;
        Ok(responses)
    }

    async fn send(&mut self, sender: &mpsc::Sender<Batch>, seq: u64) -> Result<()> {
        let mut batch = request_batch(self.agent_id, seq, self.rows_per_batch, self.second);
        batch.resent = self.in_flight.insert(seq, true).unwrap_or(false);
        batch.protocol_version = self.protocol_version;
        timeout(self.response_timeout, sender.send(batch)).await??;
        Ok(())
    }

    fn handle_ack(&mut self, ack: &IngestAck) -> Result<()> {
        let each = |ranges: &[metaflow_wire::SeqRange]| {
            ranges.iter().flat_map(|range| range.first..=range.last).collect::<Vec<_>>()
        };
        self.received.extend(each(&ack.received));
        for seq in each(&ack.committed) {
            self.in_flight.remove(&seq);
            self.committed.insert(seq);
        }
        ensure!(ack.rejected.is_empty(), "rejected: {:?}", ack.rejected);
        Ok(())
    }
}

/// Generates a batch of requests like those of a busy host: 200 clients, 20 services, 50 endpoints, and
/// varying targets and latencies.
pub fn request_batch(agent_id: u32, seq: u64, rows: u32, second: u64) -> Batch {
    request_batch_of(agent_id, seq, rows, second, "shop.example")
}

/// The request domain of each row in a batch from `request_batch_of`.
pub fn domains(seq: u64, rows: u32, shop: &str) -> impl Iterator<Item = String> {
    (0..u64::from(rows)).map(move |row| domain(pick(seq, row, 2, 20), shop))
}

fn domain(service: u64, shop: &str) -> String {
    format!("service-{service}.{shop}")
}

fn pick(seq: u64, row: u64, salt: u64, among: u64) -> u64 {
    mix(seq ^ row << 20 ^ salt << 56) % among
}

/// Like [`request_batch`], but with `shop` in the service names.
pub fn request_batch_of(agent_id: u32, seq: u64, rows: u32, second: u64, shop: &str) -> Batch {
    let start = second * 1_000_000;
    let each = |value: &dyn Fn(u64) -> u64| (0..u64::from(rows)).map(value).collect::<Vec<u64>>();
    let all = |value: u64| vec![value; rows as usize];
    let pick = |row: u64, salt: u64, among: u64| pick(seq, row, salt, among);
    let mut strings = vec![String::new(), "1.1".to_owned(), "GET".to_owned(), "POST".to_owned()];
    let hosts = strings.len() as u64;
    strings.extend((0..20).map(|service| domain(service, shop)));
    let endpoints = strings.len() as u64;
    strings.extend((0..50).map(|path| format!("/api/v1/resource-{path}/{{}}")));
    let targets = strings.len() as u64;
    strings
        .extend((0..500).map(|target| {
            format!("/api/v1/resource-{}/{}?page={}", target % 50, mix(seq) % 100_000, target)
        }));
    let columns = Columns {
        addresses: (0..220_u8).map(|host| vec![10, 0, host / 200, host % 200]).collect(),
        strings,
        elements: vec![],
        cells: L7_FLOW_LOG.cells([
            ("client_ip", each(&|row| pick(row, 1, 200))),
            ("server_ip", each(&|row| 200 + pick(row, 2, 20))),
            ("server_port", all(80)),
            ("protocol", all(6)),
            ("observation_point", all(2)),
            ("client_port", each(&|row| 1_024 + pick(row, 3, 60_000))),
            ("flow_id", each(&|row| row / 10)),
            ("start_time", each(&|row| start + row)),
            ("time", each(&|row| start + row + 200 + pick(row, 4, 5_000))),
            ("response_duration", each(&|row| 200 + pick(row, 4, 5_000))),
            ("l7_protocol", all(20)),
            ("l7_type", all(2)),
            ("version_id", all(1)),
            ("request_type_id", each(&|row| 2 + pick(row, 5, 2))),
            ("request_domain_id", each(&|row| hosts + pick(row, 2, 20))),
            ("endpoint_id", each(&|row| endpoints + pick(row, 6, 50))),
            ("request_resource", each(&|row| targets + pick(row, 7, 500))),
            ("response_code", all(zigzag(200))),
            ("request_length", each(&|row| 300 + pick(row, 8, 200))),
            ("response_length", each(&|row| 500 + pick(row, 9, 20_000))),
            ("req_tcp_seq", each(&|row| pick(row, 10, 1 << 32))),
            ("resp_tcp_seq", each(&|row| pick(row, 11, 1 << 32))),
        ]),
    };
    encode_batch(agent_id, seq, &L7_FLOW_LOG, rows, &columns)
}

/// Mixes the bits of a number (the splitmix64 finalizer).
fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
