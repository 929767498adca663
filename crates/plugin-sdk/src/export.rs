//! The functions that a module exports, and the buffer that it shares with the agent.

pub use crate::enricher::serve as serve_enricher;
pub use crate::protocol::serve as serve_protocol;

/// Makes a type that implements [`Protocol`](crate::Protocol) the module's plugin.
#[macro_export]
macro_rules! export_protocol {
    ($plugin:ty) => {
        $crate::export_functions!($crate::export::serve_protocol::<$plugin>);
    };
}

/// Makes a type that implements [`Enricher`](crate::Enricher) the module's plugin.
#[macro_export]
macro_rules! export_enricher {
    ($plugin:ty) => {
        $crate::export_functions!($crate::export::serve_enricher::<$plugin>);
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! export_functions {
    ($serve:expr) => {
        #[cfg(target_family = "wasm")]
        const _: () = {
            #[unsafe(no_mangle)]
            extern "C" fn metaflow_abi_version() -> u32 {
                $crate::abi::VERSION
            }

            #[unsafe(no_mangle)]
            extern "C" fn metaflow_buffer() -> usize {
                $crate::export::buffer::address()
            }

            #[unsafe(no_mangle)]
            extern "C" fn metaflow_call(call: u32, input_length: usize) -> usize {
                $crate::export::buffer::serve(call, input_length, $serve)
            }
        };
    };
}

#[cfg(target_family = "wasm")]
#[allow(unsafe_code, reason = "the agent writes to the buffer between calls")]
pub mod buffer {
    use core::sync::atomic::{AtomicBool, Ordering};

    use crate::abi::{INPUT_BYTES_MAX, OUTPUT_BYTES_MAX};

    static mut BUFFER: [u8; INPUT_BYTES_MAX + OUTPUT_BYTES_MAX] = [0; _];
    static IS_BORROWED: AtomicBool = AtomicBool::new(false);

    pub fn address() -> usize {
        (&raw mut BUFFER).expose_provenance()
    }

    #[inline]
    pub fn serve(call: u32, input_length: usize, serve: fn(u32, &mut [u8], &mut [u8]) -> usize) -> usize {
        assert!(!IS_BORROWED.swap(true, Ordering::Acquire), "calls do not overlap");
        let buffer = &raw mut BUFFER;
        // SAFETY: the flag makes this the only reference, and the agent writes only between calls.
        let (input, output) = unsafe { &mut *buffer }.split_at_mut(INPUT_BYTES_MAX);
        let length = serve(call, input.get_mut(..input_length).unwrap_or_default(), output);
        IS_BORROWED.store(false, Ordering::Release);
        length
    }
}
