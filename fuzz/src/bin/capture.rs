//! Fuzzes the reading of capture files, and the decoding of their frames up to the transport layer.

#![no_main]

// These modules are self-contained, whereas instrumenting the whole agent would take many minutes.
#[path = "../../../agent/src/network"]
#[allow(dead_code, unused_imports, reason = "the agent uses the rest")]
mod network {
    pub mod packet;
    #[path = "capture/file/reader.rs"]
    mod reader;

    use packet::{Fragments, Frame, TIMESTAMP_MAX};
    use reader::{Reader, Record};

    pub fn decode_file(file: &[u8]) {
        let Ok(mut reader) = Reader::new(std::io::Cursor::new(file.to_vec())) else { return };
        let mut fragments = Fragments::default();
        while let Ok(Some(Record { timestamp, interface_index, link, wire_length })) = reader.next() {
            let (timestamp, data) = (timestamp.min(TIMESTAMP_MAX), reader.data());
            let frame =
                Frame { timestamp, interface_index, link, is_outgoing: false, vlan: 0, data, wire_length };
            if let Ok(packet) = fragments.decode(&frame) {
                assert!(packet.payload.len() <= packet.payload_length as usize);
            }
        }
    }
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| network::decode_file(input));
