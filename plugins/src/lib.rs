//! What the bundled plugins in `bin/` share. They do without `std`, which keeps the modules small.

#![no_std]

/// The attribute for a queue or topic in OpenTelemetry's semantic conventions.
pub const DESTINATION: &str = "messaging.destination.name";
/// Longer frames are taken as a sign of other traffic. All these protocols default to less.
pub const FRAME_BYTES_MAX: u32 = 256 << 20;

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    core::arch::wasm32::unreachable()
}
