//! The eBPF programs that the agent uses to observe sockets, TLS libraries, threads and files.
//!
//! One object works on every kernel and architecture: offsets, registers and system call numbers are
//! constants that the agent sets before loading. The programs only copy data; the agent interprets it.
//!
//! Every function is inlined or `no_mangle`. Otherwise its symbol would contain a hash that depends on the
//! source path, and the object must be reproducible. License: GPL-2.0-only, because the kernel restricts the
//! tracing helpers to GPL programs.

#![no_std]
#![no_main]
#![feature(asm_experimental_arch, stmt_expr_attributes)]

mod begun;
mod call;
mod contexts;
mod copy_payload;
mod descriptor;
mod file;
mod go;
mod host;
mod java;
mod kernel;
mod loopback;
mod maps;
mod nodejs;
mod process;
mod python;
mod record;
mod rust;
mod sample;
mod sampled;
mod socket;
mod thread;
mod tls;
mod tokio;
mod transfer;
mod turn;
mod unix;
mod uring;
mod wakes;

/// The license string that the kernel checks.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 4] = *b"GPL\0";

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
