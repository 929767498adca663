//! Tests of ID allocation across nodes, over real connections.

use std::{collections::BTreeSet, path::Path};

use metaflow_actors::local_state::Disk;
use metaflow_actors::metadata::dictionary::{Config, Dictionary, Digest};
use metaflow_testkit::until;
use metaflow_wire::node_service_server::NodeServiceServer;
use tokio::{net::TcpSocket, sync::watch, task::JoinHandle};
use tokio_stream::wrappers::TcpListenerStream;

use super::*;
use crate::api::grpc::nodes::PeerService;
use crate::auth::cluster_secret::FromNode;

/// A node's dictionary, gRPC service and peer connections.
struct Member {
    dictionary: Dictionary,
    tasks: Vec<JoinHandle<()>>,
    placements: watch::Sender<Arc<PlacementSnapshot>>,
}

impl Member {
    fn start(dir: &Path, node: u16, secret: Option<Secret>) -> Self {
        let own = NodeId::new(node).unwrap();
        let disk = Disk::open(dir).unwrap();
        let dictionary = Dictionary::open(disk, Config::new(own), &HashMap::new()).unwrap();
        let (placements, receiver) = watch::channel(Arc::default());
        // Extend the timeouts, so that results do not depend on machine load.
        let peers = Peers::new(own, receiver, secret, None).patient();
        dictionary.set_owners(Arc::new(peers.clone()));
        let tasks = vec![tokio::spawn(peers.replicate(dictionary.clone()))];
        Self { dictionary, tasks, placements }
    }

    fn serve(&mut self, socket: TcpSocket) {
        let listener = socket.listen(64).unwrap();
        let nodes = PeerService {
            dictionary: self.dictionary.clone(),
            inspector: None,
            http_routes: axum::Router::new(),
        };
        let nodes = NodeServiceServer::with_interceptor(nodes, FromNode::assume);
        let serving = tonic::transport::Server::builder()
            .add_service(nodes)
            .serve_with_incoming(TcpListenerStream::new(listener));
        self.tasks.push(tokio::spawn(async move { serving.await.unwrap() }));
    }

    async fn ids(&self, names: &[String]) -> Vec<u32> {
        let (dictionary, names) = (self.dictionary.clone(), names.to_vec());
        let task = tokio::task::spawn_blocking(move || {
            let wanted: Vec<_> = names.iter().map(|name| (Kind::Endpoint, name.as_str())).collect();
            dictionary.ids(&wanted).unwrap()
        });
        task.await.unwrap()
    }

    fn digests(&self) -> Vec<Digest> {
        PartitionId::all().map(|partition| self.dictionary.digest(partition)).collect()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Two members that know each other, and their sockets, which are bound but not yet listening.
fn two(dirs: [&Path; 2], secrets: [Option<Secret>; 2]) -> ([Member; 2], [TcpSocket; 2]) {
    let sockets = [(); 2].map(|()| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        socket
    });
    let [first, second] = secrets;
    let members = [Member::start(dirs[0], 1, first), Member::start(dirs[1], 2, second)];
    let address = |at: usize| sockets[at].local_addr().unwrap();
    let placement = PlacementSnapshot::of(&[
        (NodeId::new(1).unwrap(), address(0)),
        (NodeId::new(2).unwrap(), address(1)),
    ]);
    let placement = Arc::new(placement);
    for member in &members {
        member.placements.send_replace(Arc::clone(&placement));
    }
    (members, sockets)
}

fn names(range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|number| format!("/path/{number}")).collect()
}

fn nodes_of(ids: &[u32]) -> BTreeSet<u32> {
    ids.iter().map(|id| id >> 22).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn value_gets_one_id_from_its_owner_on_every_node() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let ([mut one, mut two], [first, second]) = two([dirs[0].path(), dirs[1].path()], [None, None]);
    one.serve(first);
    two.serve(second);
    let names = names(0..400);
    let (here, there) = tokio::join!(one.ids(&names), two.ids(&names));
    assert_eq!(here, there);
    assert_eq!(nodes_of(&here), [1, 2].into(), "both own some");
    assert!(one.dictionary.stats().iter().chain(&two.dictionary.stats()).all(|stats| stats.aliases == 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_allocated_while_partitioned_converge() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let ([mut one, mut two], [first, second]) = two([dirs[0].path(), dirs[1].path()], [None, None]);
    let (some, others) = (names(0..300), names(200..500));
    let (here, there) = tokio::join!(one.ids(&some), two.ids(&others));
    assert_eq!(
        (nodes_of(&here), nodes_of(&there)),
        ([1].into(), [2].into()),
        "labeling continues without peers"
    );
    one.serve(first);
    two.serve(second);
    until("both nodes to know the same", async || one.digests() == two.digests()).await;
    let all = names(0..500);
    assert_eq!(one.ids(&all).await, two.ids(&all).await);
    let aliases = |member: &Member| member.dictionary.stats()[0].aliases;
    assert_eq!((aliases(&one), aliases(&two)), (100, 100), "for what both had named");
}

#[tokio::test(flavor = "multi_thread")]
async fn server_without_the_secret_receives_and_allocates_nothing() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let secrets = [None, Some(Secret::of(&["1"]))];
    let ([mut one, two], [first, _second]) = two([dirs[0].path(), dirs[1].path()], secrets);
    one.serve(first);
    assert_eq!(nodes_of(&two.ids(&names(0..100)).await), [2].into());
    assert!(one.dictionary.stats().is_empty(), "nothing was named or learnt for it");
}

#[test]
fn lookup_waits_for_a_busy_holder_but_not_for_an_unreachable_one() {
    // The holder serves lookups on the blocking pool, so occupying its only thread makes it busy.
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.max_blocking_threads(1).enable_all().build().unwrap().block_on(async {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let ([mut one, _two], [busy, unreachable]) = two([dirs[0].path(), dirs[1].path()], [None, None]);
        let peers = Peers::new(NodeId::new(3).unwrap(), one.placements.subscribe(), None, None);
        let clients = [&busy, &unreachable].map(|socket| peers.client(socket.local_addr().unwrap()).unwrap());
        let (resume, paused) = std::sync::mpsc::sync_channel::<()>(0);
        tokio::task::spawn_blocking(move || paused.recv());
        one.serve(busy);
        // Connections complete in the kernel, but nothing responds.
        let _listener = unreachable.listen(64).unwrap();
        let [to_busy, to_unreachable] =
            clients.map(|client| tokio::spawn(lookup_while_responsive(client, LookupRequest::default())));
        assert_eq!(to_unreachable.await.unwrap().unwrap_err().code(), Code::DeadlineExceeded);
        assert!(!to_busy.is_finished());
        drop(resume);
        to_busy.await.unwrap().unwrap();
    });
}

#[tokio::test]
async fn comparison_is_aborted_on_node_loss_but_not_on_join() {
    let [one, two, three] = [1, 2, 3].map(|node| NodeId::new(node).unwrap());
    let placement = |nodes: &[NodeId]| {
        let address = |node: &NodeId| (*node, SocketAddr::from(([127, 0, 0, 1], node.get())));
        Arc::new(PlacementSnapshot::of(&nodes.iter().map(address).collect::<Vec<_>>()))
    };
    let (placements, receiver) = watch::channel(placement(&[one, two]));
    let peers = Peers::new(one, receiver, None, None);
    let known = HashSet::from([one, two]);
    let mut losing = std::pin::pin!(peers.loses_one_of(&known));
    assert!(futures::poll!(losing.as_mut()).is_pending());
    placements.send_replace(placement(&[one, two, three]));
    assert!(futures::poll!(losing.as_mut()).is_pending());
    placements.send_replace(placement(&[one, three]));
    assert!(futures::poll!(losing.as_mut()).is_ready());
}
