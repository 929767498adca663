//! Apache bRPC's `baidu_std` protocol: a header, metadata in Protocol Buffers, and the payload. Frames of
//! streams are skipped.

#![no_std]
#![no_main]

use metaflow_bundled_plugins::FRAME_BYTES_MAX;
use metaflow_plugin_sdk::ProtobufValue::{Bytes, Number};
use metaflow_plugin_sdk::{Fields, Frame, Messages, Probe, Protocol, Reader, Scrutiny, Size, Status};

const HEADER: u32 = 12;
const RPC: [u8; 4] = *b"PRPC";
const STREAM: [u8; 4] = *b"STRM";

/// Fields of the metadata.
const REQUEST: u64 = 1;
const RESPONSE: u64 = 2;
const CORRELATION_ID: u64 = 4;
const USER_FIELD: u64 = 9;

struct Brpc;

metaflow_plugin_sdk::export_protocol!(Brpc);

impl Protocol for Brpc {
    const NAME: &str = "bRPC";

    fn measure(probe: &Probe<'_>) -> Option<Size> {
        let mut reader = Reader::new(probe.bytes);
        let (magic, is_known) = (reader.array()?, probe.scrutiny <= Scrutiny::Resync);
        if magic != RPC && !(magic == STREAM && is_known) {
            return Some(Size::Invalid);
        }
        let (body, metadata) = (reader.u32()?, reader.u32()?);
        let first_field = if probe.from_client { REQUEST } else { RESPONSE };
        let is_sender = is_known || u64::from(reader.u8()?) == first_field << 3 | 2;
        let is_valid = is_sender && metadata <= body && body <= FRAME_BYTES_MAX;
        Some(Size::if_valid(is_valid, body.saturating_add(HEADER)))
    }

    fn parse(frame: &Frame<'_>, _: &mut [u8], out: &mut Messages<'_>) -> Option<()> {
        let mut reader = Reader::new(frame.bytes);
        let (magic, _body, length) = (reader.array()?, reader.u32()?, reader.u32()?);
        if magic != RPC {
            return None;
        }
        let metadata = Reader::new(reader.up_to(length as usize));
        let (mut fields, mut id, mut details, mut user_fields) = (metadata, None, &[][..], None);
        loop {
            let before = fields;
            match fields.protobuf_field() {
                Some((REQUEST | RESPONSE, Bytes(bytes))) => details = bytes,
                Some((CORRELATION_ID, Number(number))) => id = Some(number),
                Some((USER_FIELD, _)) => user_fields = user_fields.or(Some(before)),
                Some(_) => {}
                None => break,
            }
        }
        if !frame.from_client {
            response(Reader::new(details), out.response(id?));
            return Some(());
        }
        let out = out.request(id?);
        request(Reader::new(details), out);
        let mut fields = user_fields?;
        loop {
            if let (USER_FIELD, Bytes(entry)) = fields.protobuf_field()? {
                let mut entry = Reader::new(entry);
                if let (Some((1, Bytes(name))), Some((2, Bytes(value)))) =
                    (entry.protobuf_field(), entry.protobuf_field())
                {
                    out.header(name, value);
                }
            }
        }
    }
}

fn request(mut fields: Reader<'_>, out: &mut Fields<'_>) {
    let (mut service, mut method) = (&[][..], &[][..]);
    while let Some(field) = fields.protobuf_field() {
        match field {
            (1, Bytes(bytes)) => service = bytes,
            (2, Bytes(bytes)) => method = bytes,
            (7, Bytes(request_id)) => _ = out.header("x-request-id", request_id),
            _ => {}
        }
    }
    out.call(service, method);
}

fn response(mut fields: Reader<'_>, out: &mut Fields<'_>) {
    let (mut code, mut message) = (0, &[][..]);
    while let Some(field) = fields.protobuf_field() {
        match field {
            (1, Number(number)) => code = number as i32,
            (2, Bytes(bytes)) => message = bytes,
            _ => {}
        }
    }
    let (status, name) = match code {
        0 => return,
        1001 => (Status::ClientError, "ENOSERVICE"),
        1002 => (Status::ClientError, "ENOMETHOD"),
        1003 => (Status::ClientError, "EREQUEST"),
        1004 => (Status::ClientError, "ERPCAUTH"),
        1008 => (Status::ServerError, "ERPCTIMEDOUT"),
        1011 => (Status::ServerError, "EOVERCROWDED"),
        2001 => (Status::ServerError, "EINTERNAL"),
        2002 => (Status::ServerError, "ERESPONSE"),
        2003 => (Status::ServerError, "ELOGOFF"),
        2004 => (Status::ServerError, "ELIMIT"),
        _ => (Status::ServerError, ""),
    };
    // Servers prefix the message with their address and the code, each in brackets.
    while let Some(end) = message.iter().position(|byte| *byte == b']').filter(|_| message.starts_with(b"["))
    {
        message = message.get(end + 1..).unwrap_or_default();
    }
    out.status(status, code).exception(name, message);
}
