//! Lets a store server's engine reach the other servers by name, and no other host.
//!
//! Statements name their servers with `remote()`, which accepts any address: libchdb ignores
//! `remote_url_allow_hosts`, and Landlock filters only ports. So this module overrides `getaddrinfo` and
//! `connect`. A server's name resolves to a placeholder on loopback, and connections to placeholders go to
//! the relay's tunnel. The relay decides where each one leads, so servers are added without a restart.
#![allow(unsafe_code, reason = "overrides functions of the C library")]

use std::{
    ffi::{CStr, CString, c_char, c_int, c_void},
    net::Ipv4Addr,
    sync::OnceLock,
};

use libc::{addrinfo, sockaddr, sockaddr_in, socklen_t};

use crate::regions::{self, is_placeholder};

/// The overrides are linked into the whole program, but only act once this is set.
static ROUTES: OnceLock<Routes> = OnceLock::new();

struct Routes {
    /// This server's placeholder.
    own: Ipv4Addr,
    tunnel_port: u16,
    /// The engine's own ports, to which the `front` connects, and that of the bucket for backups.
    listeners: Vec<u16>,
}

pub(super) fn restrict(url: &str, tunnel_port: u16, listeners: &[u16]) {
    ROUTES.get_or_init(|| Routes {
        own: regions::placeholder(url),
        tunnel_port,
        listeners: listeners.to_vec(),
    });
}

impl Routes {
    /// Where a connection to this address goes, if it is allowed.
    fn target(&self, mut address: sockaddr_in) -> Option<sockaddr_in> {
        let ip = Ipv4Addr::from_bits(u32::from_be(address.sin_addr.s_addr));
        if ip == Ipv4Addr::LOCALHOST {
            return self.listeners.contains(&u16::from_be(address.sin_port)).then_some(address);
        }
        address.sin_port = self.tunnel_port.to_be();
        is_placeholder(ip).then_some(address)
    }

    /// The numeric address of a server's name.
    fn resolve(&self, host: &CStr) -> Option<CString> {
        let address = regions::resolve(host.to_str().ok()?)?;
        // ClickHouse reads its own address without a connection.
        CString::new(if address == self.own { Ipv4Addr::LOCALHOST } else { address }.to_string()).ok()
    }
}

/// # Safety
///
/// As for `connect(2)`.
#[unsafe(no_mangle)]
unsafe extern "C" fn connect(fd: c_int, address: *const sockaddr, length: socklen_t) -> c_int {
    // SAFETY: the caller's address has `length` bytes, and `errno` is valid for the life of the thread.
    unsafe {
        let Some(routes) = ROUTES.get() else {
            return libc::syscall(libc::SYS_connect, fd, address, length) as c_int;
        };
        let fits = length as usize >= size_of::<sockaddr_in>();
        let wanted = fits.then(|| address.cast::<sockaddr_in>().read_unaligned());
        let wanted = wanted.filter(|it| c_int::from(it.sin_family) == libc::AF_INET);
        let Some(target) = wanted.and_then(|it| routes.target(it)) else {
            *libc::__errno_location() = libc::EACCES;
            return -1;
        };
        libc::syscall(libc::SYS_connect, fd, &raw const target, size_of_val(&target)) as c_int
    }
}

/// # Safety
///
/// As for `getaddrinfo(3)`.
#[unsafe(no_mangle)]
unsafe extern "C" fn getaddrinfo(
    host: *const c_char,
    service: *const c_char,
    hints: *const addrinfo,
    result: *mut *mut addrinfo,
) -> c_int {
    type Resolve =
        unsafe extern "C" fn(*const c_char, *const c_char, *const addrinfo, *mut *mut addrinfo) -> c_int;
    // SAFETY: the C library's function has this type. It gets the caller's arguments, or a static string and
    // hints for which all zeros are valid.
    unsafe {
        let next = libc::dlsym(libc::RTLD_NEXT, c"getaddrinfo".as_ptr());
        let Some(resolve) = std::mem::transmute::<*mut c_void, Option<Resolve>>(next) else {
            return libc::EAI_FAIL;
        };
        let Some(routes) = ROUTES.get().filter(|_| !host.is_null()) else {
            return resolve(host, service, hints, result);
        };
        let known = routes.resolve(CStr::from_ptr(host));
        // A DNS query could carry data to another host.
        let hints = addrinfo { ai_flags: libc::AI_NUMERICHOST, ..std::mem::zeroed() };
        resolve(known.as_ref().map_or(host, |ip| ip.as_ptr()), service, &raw const hints, result)
    }
}
