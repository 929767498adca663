//! Installs plugins, and feeds a connection by hand.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use metaflow_plugin_host::Sandbox;
use metaflow_protocols::plugin::{self, Plugin};
use metaflow_protocols::{BoxedRequestRecord, Config, ConnectionParser, Direction, Segment, Transport};

use crate::replay::line;

/// Plugins belong to the process, so tests take turns.
pub(crate) struct Installed {
    pub(crate) plugins: Vec<Arc<Plugin>>,
    _turn: MutexGuard<'static, ()>,
}

impl Installed {
    pub(crate) fn new(plugins: Vec<Arc<Plugin>>) -> Self {
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        plugin::install(&plugins);
        Self { plugins, _turn }
    }

    pub(crate) fn protocols() -> Self {
        Self::new(["brpc", "openwire", "sofarpc", "someip", "tars", "zmtp"].map(bundled).into())
    }

    #[track_caller]
    pub(crate) fn check_running(&self) {
        for plugin in &self.plugins {
            assert_eq!(plugin.failure(), None, "{}", plugin.name());
        }
        assert_eq!(metaflow_protocols::take_caught_panics(), 0);
    }
}

pub(crate) fn bundled(name: &str) -> Arc<Plugin> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../plugins/modules/{name}.wasm"));
    load(&std::fs::read(path).expect("the module is committed"))
}

pub(crate) fn load(module: &[u8]) -> Arc<Plugin> {
    Plugin::new(Sandbox::load(module).expect("the module is valid").into_guest()).expect("it is described")
}

pub(crate) struct Connection {
    pub(crate) parser: ConnectionParser,
    pub(crate) records: Vec<BoxedRequestRecord>,
    next_seq: [u32; 2],
}

impl Connection {
    pub(crate) fn new(transport: Transport, port: u16, config: Config) -> Self {
        let parser = ConnectionParser::new(transport, port, &Arc::new(config));
        Self { parser, records: Vec::new(), next_seq: [1_000, 5_000] }
    }

    /// To a port that is not well known.
    pub(crate) fn tcp() -> Self {
        Self::new(Transport::Tcp, 23_417, Config::default())
    }

    pub(crate) fn client(&mut self, payload: impl AsRef<[u8]>) -> &mut Self {
        self.send(Direction::ToServer, payload.as_ref(), 0)
    }

    pub(crate) fn server(&mut self, payload: impl AsRef<[u8]>) -> &mut Self {
        self.send(Direction::ToClient, payload.as_ref(), 0)
    }

    /// Sends a payload, followed by bytes that are not captured.
    pub(crate) fn send(&mut self, direction: Direction, payload: &[u8], uncaptured: usize) -> &mut Self {
        let (tcp_seq, payload_length) =
            (self.next_seq[direction as usize], (payload.len() + uncaptured) as u32);
        self.next_seq[direction as usize] += payload_length;
        let segment =
            Segment { timestamp: 1, direction, tcp_seq, payload, payload_length, gap: false, is_turn: false };
        self.parser.segment(&segment, &mut self.records);
        self
    }

    /// Takes the rows so far.
    pub(crate) fn rows(&mut self) -> Vec<String> {
        self.records.drain(..).map(|record| line(&record)).collect()
    }
}
