//! Plugins: protocol parsers and HTTP enrichers that are added and removed while the agent runs.
//!
//! This module speaks the SDK's ABI with a [`Guest`], and knows nothing about WebAssembly. It trusts nothing
//! that a guest returns: strings are redacted and truncated, and malformed output disables the plugin.
//! Without plugins, detection and the HTTP parsers only read a flag.

mod codec;
mod enrich;
mod output;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use metaflow_plugin_sdk::abi::{Call, Framing, INPUT_BYTES_MAX, Manifest, Writer};
use metaflow_schema::enums::L7Protocol;

pub(crate) use codec::{parser, recognize};
pub use enrich::take_unenriched;
pub(crate) use enrich::{BodyTap, Content, Exchange};

use crate::{Transport, catch_panic};

/// Runs a call with an input, and appends its output. An error disables the plugin.
pub trait Guest: FnMut(Call, &[u8], &mut Vec<u8>) -> Result<(), String> + Send + 'static {}
impl<T: FnMut(Call, &[u8], &mut Vec<u8>) -> Result<(), String> + Send + 'static> Guest for T {}

/// The protocols that have a number but no built-in parser. A plugin gets the number by its name.
const NUMBERED: [L7Protocol; 6] = [
    L7Protocol::SofaRpc,
    L7Protocol::Brpc,
    L7Protocol::Tars,
    L7Protocol::SomeIp,
    L7Protocol::OpenWire,
    L7Protocol::Zmtp,
];

static INSTALLED: RwLock<Option<Arc<[Arc<Plugin>]>>> = RwLock::new(None);
static HAS_PROTOCOLS: AtomicBool = AtomicBool::new(false);
static HAS_ENRICHERS: AtomicBool = AtomicBool::new(false);

pub struct Plugin {
    name: String,
    protocol: L7Protocol,
    /// `None` for an enricher.
    framing: Option<Framing>,
    is_active: AtomicBool,
    failure: OnceLock<String>,
    /// All threads share one guest. It is dropped when the plugin stops, since connections may outlive it.
    runtime: Mutex<Option<Runtime>>,
}

struct Runtime {
    guest: Box<dyn Guest>,
    input: Box<[u8]>,
    output: Vec<u8>,
}

/// What is wrong with a guest's output.
type Garbage = &'static str;

impl Plugin {
    pub fn new(mut guest: impl Guest) -> Result<Arc<Self>, String> {
        let mut output = Vec::new();
        guest(Call::Describe, &[], &mut output)?;
        let Manifest { name, framing } = Manifest::decode(&output)?;
        let protocol = NUMBERED.into_iter().find(|protocol| protocol.name().eq_ignore_ascii_case(name));
        let input = vec![0; INPUT_BYTES_MAX].into();
        Ok(Arc::new(Self {
            name: name.to_owned(),
            protocol: protocol.unwrap_or(L7Protocol::Custom),
            framing,
            is_active: AtomicBool::new(true),
            failure: OnceLock::new(),
            runtime: Mutex::new(Some(Runtime { guest: Box::new(guest), input, output: Vec::new() })),
        }))
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Why the plugin was disabled, if it was.
    pub fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    pub(crate) fn protocol(&self) -> L7Protocol {
        self.protocol
    }

    fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Calls the guest. Returns `None` if it fails, now or earlier.
    fn call<T>(
        &self,
        call: Call,
        write: impl FnOnce(&mut Writer<'_>),
        read: impl FnOnce(&[u8]) -> Result<T, Garbage>,
    ) -> Option<T> {
        let mut runtime = self.runtime.lock().unwrap_or_else(PoisonError::into_inner);
        let Runtime { guest, input, output } = runtime.as_mut()?;
        let mut writer = Writer::new(input);
        write(&mut writer);
        let length = writer.length();
        output.clear();
        let result = catch_panic(|| guest(call, &input[..length], output))
            .unwrap_or_else(|| Err("the WebAssembly runtime panicked".to_owned()))
            .and_then(|()| read(output).map_err(|garbage| format!("the module returned {garbage}")));
        drop(runtime);
        result.map_err(|failure| self.disable(failure)).ok()
    }

    #[cold]
    fn disable(&self, failure: String) {
        self.failure.get_or_init(|| failure);
        self.stop();
        update_flags(
            INSTALLED.write().unwrap_or_else(PoisonError::into_inner).as_deref().unwrap_or_default(),
        );
    }

    fn stop(&self) {
        self.is_active.store(false, Ordering::Relaxed);
        *self.runtime.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

/// Makes these the plugins of the process, in the order in which they are tried. All others stop for good,
/// and their connections return to protocol detection.
pub fn install(plugins: &[Arc<Plugin>]) {
    let mut installed = INSTALLED.write().unwrap_or_else(PoisonError::into_inner);
    let before = installed.replace(plugins.into());
    update_flags(plugins);
    drop(installed);
    for old in before.as_deref().unwrap_or_default() {
        if !plugins.iter().any(|new| Arc::ptr_eq(old, new)) {
            old.stop();
        }
    }
}

/// Whether the HTTP parsers should report [`Content`].
pub(crate) fn has_enrichers() -> bool {
    HAS_ENRICHERS.load(Ordering::Relaxed)
}

pub(crate) fn has_protocols() -> bool {
    HAS_PROTOCOLS.load(Ordering::Relaxed)
}

pub(crate) fn has_port(transport: Transport, port: u16) -> bool {
    has_protocols()
        && installed().iter().flat_map(|plugin| &plugin.framing).any(|it| {
            it.ports.contains(&port) && if transport == Transport::Udp { it.is_udp } else { it.is_tcp }
        })
}

fn installed() -> Arc<[Arc<Plugin>]> {
    INSTALLED.read().unwrap_or_else(PoisonError::into_inner).clone().unwrap_or_default()
}

/// The caller holds the write lock.
fn update_flags(plugins: &[Arc<Plugin>]) {
    for (flag, is_protocol) in [(&HAS_PROTOCOLS, true), (&HAS_ENRICHERS, false)] {
        let is_kind = |plugin: &Arc<Plugin>| plugin.is_active() && plugin.framing.is_some() == is_protocol;
        flag.store(plugins.iter().any(is_kind), Ordering::Relaxed);
    }
}
