//! Calls into libchdb. Only this file loads it.
//!
//! The library is ClickHouse built as a shared object. This file calls its command line, which serves HTTP.
//! The library is never unloaded, because its threads continue after the call.
#![allow(unsafe_code, reason = "a foreign library has no safe interface")]

use std::{
    ffi::{CStr, CString, c_char, c_int, c_void},
    path::Path,
};

use anyhow::{Context, bail};
use libloading::{Library, Symbol};

type SetSignalHandlers = unsafe extern "C" fn(c_int);
type CommandLine = unsafe extern "C" fn(c_int, *mut *mut c_char) -> *mut c_void;
type ResultError = unsafe extern "C" fn(*mut c_void) -> *const c_char;

/// Loads the library, which starts no threads yet.
pub(super) fn load(path: &Path) -> anyhow::Result<&'static Library> {
    // SAFETY: the library's initializers have no preconditions, and the file is the one chosen by the
    // operator.
    let library = unsafe { Library::new(path) }
        .with_context(|| format!("failed to load embedded ClickHouse from {}", path.display()))?;
    // The library's threads run until the process exits, so its code must stay mapped.
    Ok(Box::leak(Box::new(library)))
}

/// Runs the library's command line. Returns when its last statement finishes.
pub(super) fn serve(library: &'static Library, arguments: &[String]) -> anyhow::Result<()> {
    let arguments: Vec<CString> = arguments
        .iter()
        .map(|argument| CString::new(argument.as_str()))
        .collect::<Result<_, _>>()
        .context("an engine argument contains a NUL byte")?;
    // argv is null-terminated, as for main().
    let mut pointers: Vec<*mut c_char> =
        arguments.iter().map(|argument| argument.as_ptr().cast_mut()).chain([std::ptr::null_mut()]).collect();
    let count = c_int::try_from(arguments.len()).context("too many arguments for the engine")?;

    // SAFETY: the types match chdb.h of the pinned version.
    let (set_signal_handlers, command_line, result_error) = unsafe {
        let set: Symbol<'_, SetSignalHandlers> = library
            .get(b"chdb_set_signal_handlers_enabled\0")
            .context("incompatible libchdb version: run ./dev engine")?;
        let command_line: Symbol<'_, CommandLine> =
            library.get(b"chdb_query_cmdline\0").context("libchdb does not export chdb_query_cmdline")?;
        let error: Symbol<'_, ResultError> =
            library.get(b"chdb_result_error\0").context("libchdb does not export chdb_result_error")?;
        (set, command_line, error)
    };
    // SAFETY: the pointers refer to NUL-terminated strings that outlive the call, and the result is read
    // before the process exits.
    let error = unsafe {
        set_signal_handlers(0);
        let result = command_line(count, pointers.as_mut_ptr());
        if result.is_null() {
            bail!("embedded ClickHouse returned no result");
        }
        let error = result_error(result);
        if error.is_null() { None } else { Some(CStr::from_ptr(error).to_string_lossy().into_owned()) }
    };
    match error.filter(|text| !text.is_empty()) {
        Some(text) => bail!("embedded ClickHouse stopped: {text}"),
        None => Ok(()),
    }
}
