//! Parses handwritten records.

use super::*;

fn header(kind: u8) -> Header {
    let mut local = [0; 16];
    let mut remote = [0; 16];
    local[..4].copy_from_slice(&[127, 0, 0, 1]);
    remote[..4].copy_from_slice(&[10, 0, 0, 9]);
    Header {
        time_ns: 5,
        entered_ns: 3,
        socket: 77,
        coroutine: 6,
        length: 10,
        captured: 4,
        pid: 1,
        thread: 2,
        tcp_seq: 1_000,
        local_port: 80,
        remote_port: 5_000,
        kind,
        flags: 0,
        family: AF_INET,
        protocol: IPPROTO_TCP,
        peer_pid: 0,
        local,
        remote,
    }
}

fn bytes(header: &Header, payload: &[u8]) -> Vec<u8> {
    // SAFETY: a header has no padding (its size is asserted), so all its bytes are initialized.
    let head =
        unsafe { std::slice::from_raw_parts(std::ptr::from_ref(header).cast::<u8>(), size_of::<Header>()) };
    [head, payload].concat()
}

#[test]
fn a_transfer_has_ends_and_payload() {
    let record = bytes(&header(kind::SEND), b"abcdXXXX");
    let Ok(Event::Transfer { time, socket, endpoints, tcp_seq, data }) = read(&record) else { panic!() };
    assert_eq!((time, socket, tcp_seq), (5, 77, 1_000));
    assert_eq!(
        (endpoints.local.to_string(), endpoints.remote.to_string()),
        ("127.0.0.1:80".into(), "10.0.0.9:5000".into())
    );
    let task = Task { pid: 1, thread: 2, coroutine: 6 };
    assert_eq!(data, Data { io_direction: IoDirection::Out, task, length: 10, payload: b"abcd" });
}

#[test]
fn mapped_address_becomes_ipv4() {
    let mut header = header(kind::RECEIVE);
    header.family = AF_INET6;
    header.local = Ipv4Addr::new(127, 0, 0, 1).to_ipv6_mapped().octets();
    header.remote = Ipv6Addr::LOCALHOST.octets();
    let record = bytes(&header, b"abcd");
    let Ok(Event::Transfer { endpoints, .. }) = read(&record) else { panic!() };
    assert_eq!(
        (endpoints.local.to_string(), endpoints.remote.to_string()),
        ("127.0.0.1:80".into(), "[::1]:5000".into())
    );
}

#[test]
fn unix_endpoint_is_its_kernel_address() {
    let mut header = header(kind::SEND);
    (header.family, header.protocol) = (AF_UNIX, 0);
    (header.peer_pid, header.flags) = (9, flag::CLIENT);
    let address = |first: u64, second: u64| {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&first.to_ne_bytes());
        bytes[8..].copy_from_slice(&second.to_ne_bytes());
        bytes
    };
    (header.local, header.remote) = (address(0xffff_8881_0000_0040, 77), address(0x30, 0));
    header.local_port = 0;
    let record = bytes(&header, b"abcd");
    let Ok(Event::UnixTransfer { socket, endpoints, end, data, .. }) = read(&record) else { panic!() };
    assert_eq!((socket, endpoints.transport, data.payload), (77, Transport::Unix, &b"abcd"[..]));
    assert_eq!(endpoints.local.ip(), IpAddr::V6(Ipv6Addr::from(0xffff_8881_0000_0040_u128)));
    assert_eq!(endpoints.remote.ip(), IpAddr::V6(Ipv6Addr::from(0x30_u128)));
    assert_eq!(end, UnixSocketInfo { inode: 77, peer_pid: 9, is_client: Some(true) });
    header.kind = kind::CLOSED;
    assert!(matches!(read(&bytes(&header, b"")), Ok(Event::UnixEnded { socket: 77, .. })));
    header.kind = kind::NAMED;
    assert_eq!(read(&bytes(&header, b"/run")), Ok(Event::UnixPath { socket: 77, path: b"/run" }));
}

#[test]
fn header_fields_are_complete_or_missing() {
    let field = |name: &str, value: &str| {
        let lengths = [name.len() as u32, value.len() as u32].map(u32::to_ne_bytes).concat();
        let text = |text: &str, capacity: usize| {
            let mut bytes = text.as_bytes()[..text.len().min(capacity)].to_vec();
            bytes.resize(capacity, 0);
            bytes
        };
        [lengths, text(name, FIELD_NAME), text(value, FIELD_VALUE)].concat()
    };
    let long = "x".repeat(200);
    let payload = [field(":path", "/a"), field(&long, ""), field("a", &long), field("", "b")].concat();
    let mut header = header(kind::FIELDS_WRITTEN);
    (header.length, header.captured) = (7, payload.len() as u32);
    let record = bytes(&header, &[&payload[..], &[9; 500]].concat());
    let Ok(Event::Fields { io_direction: IoDirection::Out, stream: 7, fields: bytes, .. }) = read(&record)
    else {
        panic!()
    };
    let found: Vec<_> = fields(bytes).map(|field| (field.name, field.value, field.length)).collect();
    let expected = [
        (Some(&b":path"[..]), Some(&b"/a"[..]), 7),
        (None, Some(b""), 200),
        (Some(b"a"), None, 201),
        (None, Some(b"b"), 1),
    ];
    assert_eq!(found, expected);
}

#[test]
fn invalid_records_are_rejected() {
    let check = |change: &dyn Fn(&mut Header), expected: RecordError| {
        let mut header = header(kind::SEND);
        change(&mut header);
        assert_eq!(read(&bytes(&header, b"abcd")), Err(expected));
    };
    check(&|header| header.kind = 99, RecordError::UnknownKind);
    check(&|header| header.family = 3, RecordError::UnknownKind);
    check(&|header| header.protocol = 132, RecordError::UnknownKind);
    check(&|header| header.captured = 5, RecordError::Truncated);
    assert_eq!(read(&[0; 40]), Err(RecordError::Truncated));
}
