//! The protobuf wire format, without schemas or allocation.

/// A value as it is on the wire, or a JSON value as its source text.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value<'a> {
    Absent,
    Varint(u64),
    Fixed64(u64),
    Fixed32(u32),
    Bytes(&'a [u8]),
    Json(&'a str),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Packing {
    Varint,
    Fixed64,
}

/// Takes the next field's number and value from `input`. Returns `None` if it is truncated or invalid.
pub(super) fn take_field<'a>(input: &mut &'a [u8]) -> Option<(u64, Value<'a>)> {
    let key = take_varint(input)?;
    let value = match key & 7 {
        0 => take_number(input, Packing::Varint)?,
        1 => take_number(input, Packing::Fixed64)?,
        2 => {
            let length = usize::try_from(take_varint(input)?).ok()?;
            Value::Bytes(input.split_off(..length)?)
        }
        5 => Value::Fixed32(u32::from_le_bytes(input.split_off(..4)?.try_into().ok()?)),
        _ => return None,
    };
    (key >> 3 != 0).then_some((key >> 3, value))
}

pub(super) fn take_number<'a>(input: &mut &'a [u8], packing: Packing) -> Option<Value<'a>> {
    Some(match packing {
        Packing::Varint => Value::Varint(take_varint(input)?),
        Packing::Fixed64 => Value::Fixed64(u64::from_le_bytes(input.split_off(..8)?.try_into().ok()?)),
    })
}

fn take_varint(input: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = *input.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Encodes a varint field.
pub(crate) fn varint_field(number: u64, value: u64) -> Vec<u8> {
    [varint(number << 3), varint(value)].concat()
}

/// Encodes a string or message field.
pub(crate) fn bytes_field(number: u64, content: &[u8]) -> Vec<u8> {
    [&varint(number << 3 | 2), &varint(content.len() as u64), content].concat()
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}
