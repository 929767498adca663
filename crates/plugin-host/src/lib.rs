//! The sandbox for WebAssembly plugins. Agents run modules in it, and nodes use it to validate uploads.
//!
//! A module has no imports, so it can only compute. Its memory, stack and instruction count are limited. It
//! is interpreted, because the agent's systemd unit forbids executable memory. This crate only moves bytes in
//! and out: `metaflow_protocols::plugin` interprets them.

use metaflow_plugin_sdk::abi::{self, Call, INPUT_BYTES_MAX, Manifest, OUTPUT_BYTES_MAX};
use wasmi::{
    CompilationMode, Config, EnforcedLimits, Engine, Instance, Memory, Module, Store, StoreLimits,
    StoreLimitsBuilder, TrapCode, TypedFunc, WasmParams, WasmResults,
};

pub use abi::PLUGINS_MAX;

/// In Base64, a module must fit in one replicated setting.
pub const MODULE_BYTES_MAX: usize = 180 << 10;
/// Rust reserves 1 MiB of this for the stack. All plugins together stay below a third of the agent's target.
const MEMORY_BYTES_MAX: usize = 2 << 20;
const TABLE_ELEMENTS_MAX: usize = 10_000;
const CALL_DEPTH_MAX: usize = 256;

/// Fuel is about one unit per instruction. A module earns it with each call and can save up to this much, so
/// a loop ends within milliseconds, and a module that is slow on every call runs out too.
const FUEL_MAX: u64 = 4_000_000;
const FUEL_PER_CALL: u64 = 10_000;
/// Measuring earns none, because it sees the same bytes repeatedly.
const FUEL_PER_BYTE: u64 = 200;

/// Why a module was rejected or has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "the module is larger than {} KiB: build it with --release, lto and strip",
        MODULE_BYTES_MAX >> 10
    )]
    TooLarge,
    #[error("not a valid WebAssembly module: {0}")]
    Invalid(String),
    #[error("the module imports {0}, but plugins have no I/O: build it for wasm32-unknown-unknown")]
    Import(String),
    #[error("the module cannot start within {max} MiB of memory: {0}", max = MEMORY_BYTES_MAX >> 20)]
    Start(String),
    #[error("the module does not export {0}, or not with the right type: use the SDK's export macro")]
    Export(&'static str),
    #[error("the module uses ABI version {0}, but this release supports version {max}", max = abi::VERSION)]
    Version(u32),
    #[error("the module's description is invalid: {0}")]
    Manifest(&'static str),
    #[error("the module ran out of fuel: it loops or is too slow")]
    OutOfFuel,
    #[error("the module trapped: {0}")]
    Trap(String),
    #[error("the module's buffer or output is out of bounds")]
    Bounds,
}

/// A running module.
pub struct Sandbox {
    store: Store<StoreLimits>,
    memory: Memory,
    function: TypedFunc<(u32, u32), u32>,
    buffer: usize,
    name: String,
    is_protocol: bool,
    /// The size of a connection's state, which is part of each input but earns no fuel.
    state_bytes: usize,
}

impl Sandbox {
    /// Validates, compiles and starts a module.
    pub fn load(bytes: &[u8]) -> Result<Self, Error> {
        if bytes.len() > MODULE_BYTES_MAX {
            return Err(Error::TooLarge);
        }
        if !bytes.starts_with(b"\0asm") {
            return Err(Error::Invalid("it does not start with \\0asm".to_owned()));
        }
        let engine = engine();
        let module = Module::new(&engine, bytes).map_err(|error| Error::Invalid(one_line(&error)))?;
        if let Some(import) = module.imports().next() {
            return Err(Error::Import(one_line(&format_args!("{}.{}", import.module(), import.name()))));
        }
        let limits = StoreLimitsBuilder::new()
            .memory_size(MEMORY_BYTES_MAX)
            .tables(1)
            .table_elements(TABLE_ELEMENTS_MAX);
        let mut store = Store::new(&engine, limits.build());
        store.limiter(|limits| limits);
        store.set_fuel(FUEL_MAX).map_err(failure)?;
        let instance =
            Instance::new(&mut store, &module, &[]).map_err(|error| Error::Start(one_line(&error)))?;
        let version = export::<(), u32>(&store, instance, "metaflow_abi_version")?;
        let version = version.call(&mut store, ()).map_err(failure)?;
        if version != abi::VERSION {
            return Err(Error::Version(version));
        }
        let buffer = export::<(), u32>(&store, instance, "metaflow_buffer")?;
        let mut sandbox = Self {
            buffer: buffer.call(&mut store, ()).map_err(failure)? as usize,
            memory: instance.get_memory(&store, "memory").ok_or(Error::Export("memory"))?,
            function: export(&store, instance, "metaflow_call")?,
            store,
            name: String::new(),
            is_protocol: false,
            state_bytes: 0,
        };
        let mut output = Vec::new();
        sandbox.call(Call::Describe, &[], &mut output)?;
        let Manifest { name, framing } = Manifest::decode(&output).map_err(Error::Manifest)?;
        let state_bytes = framing.as_ref().map_or(0, |framing| framing.state_bytes);
        Ok(Self { name: name.to_owned(), is_protocol: framing.is_some(), state_bytes, ..sandbox })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether it parses a protocol. Otherwise it is an enricher.
    pub fn is_protocol(&self) -> bool {
        self.is_protocol
    }

    /// Runs a call and appends its output. After an error, the module's memory may be inconsistent.
    pub fn call(&mut self, call: Call, input: &[u8], output: &mut Vec<u8>) -> Result<(), Error> {
        let buffer = self.buffer()?;
        buffer[..INPUT_BYTES_MAX].get_mut(..input.len()).ok_or(Error::Bounds)?.copy_from_slice(input);
        let parsed = if call == Call::Measure { 0 } else { input.len().saturating_sub(self.state_bytes) };
        let earned = FUEL_PER_CALL + FUEL_PER_BYTE * parsed as u64;
        let fuel = self.store.get_fuel().map_err(failure)?;
        self.store.set_fuel(FUEL_MAX.min(fuel + earned)).map_err(failure)?;
        let length =
            self.function.call(&mut self.store, (call as u32, input.len() as u32)).map_err(failure)?;
        let written = self.buffer()?[INPUT_BYTES_MAX..].get(..length as usize);
        output.extend_from_slice(written.ok_or(Error::Bounds)?);
        Ok(())
    }

    /// The form in which `metaflow_protocols::plugin` takes a module.
    pub fn into_guest(mut self) -> impl FnMut(Call, &[u8], &mut Vec<u8>) -> Result<(), String> + Send {
        move |call, input, output| self.call(call, input, output).map_err(|error| error.to_string())
    }

    fn buffer(&mut self) -> Result<&mut [u8], Error> {
        let rest = self.memory.data_mut(&mut self.store).get_mut(self.buffer..);
        rest.and_then(|rest| rest.get_mut(..INPUT_BYTES_MAX + OUTPUT_BYTES_MAX)).ok_or(Error::Bounds)
    }
}

/// A module's SHA-256 checksum in hexadecimal.
pub fn checksum(module: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, module);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Each module has its own engine, because an engine never frees compiled code.
fn engine() -> Engine {
    let mut config = Config::default();
    config
        .consume_fuel(true)
        .compilation_mode(CompilationMode::Eager)
        .enforced_limits(EnforcedLimits::strict())
        .ignore_custom_sections(true)
        .set_max_recursion_depth(CALL_DEPTH_MAX);
    Engine::new(&config)
}

fn export<P: WasmParams, R: WasmResults>(
    store: &Store<StoreLimits>,
    instance: Instance,
    name: &'static str,
) -> Result<TypedFunc<P, R>, Error> {
    instance.get_typed_func(store, name).map_err(|_| Error::Export(name))
}

fn failure(error: wasmi::Error) -> Error {
    match error.as_trap_code() {
        Some(TrapCode::OutOfFuel) => Error::OutOfFuel,
        Some(TrapCode::UnreachableCodeReached) => Error::Trap("it panicked or ran out of memory".to_owned()),
        _ => Error::Trap(one_line(&error)),
    }
}

/// Errors can quote names of any length from the module.
fn one_line(error: &dyn std::fmt::Display) -> String {
    error.to_string().split_whitespace().collect::<Vec<_>>().join(" ").chars().take(160).collect()
}
