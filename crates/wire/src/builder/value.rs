//! The Rust types that columns can be set to. Timestamps are unsigned integers in their column's unit.

use std::{borrow::Cow, net::IpAddr};

use metaflow_schema::column::Encoding;

use super::pool::Pool;
use crate::zigzag;

/// A value that a column can hold.
pub trait Value {
    const ENCODING: Encoding;

    /// Returns the row's cell. Arrays and maps append to `elements` and return their length.
    fn encode(self, pool: &mut Pool, elements: &mut Vec<u64>) -> u64;
}

/// A value that an array can hold.
pub trait Element: Value {
    const ARRAY: Encoding;
}

/// An array, from an iterator over its elements.
#[derive(Debug)]
pub struct Array<I>(pub I);

/// A map, from an iterator over its keys and values.
#[derive(Debug)]
pub struct Map<I>(pub I);

macro_rules! scalars {
    ($( $($type:ty),+ => $encoding:ident $array:tt, |$value:ident, $pool:pat_param| $cell:expr; )+) => { $($(
        impl Value for $type {
            const ENCODING: Encoding = Encoding::$encoding;

            #[inline]
            fn encode(self, $pool: &mut Pool, _: &mut Vec<u64>) -> u64 {
                let $value = self;
                $cell
            }
        }
        scalars!(@element $type, $array);
    )+)+ };
    (@element $type:ty, []) => {};
    (@element $type:ty, [$array:ident]) => {
        impl Element for $type {
            const ARRAY: Encoding = Encoding::$array;
        }
    };
}

scalars! {
    u64 => Unsigned [UnsignedArray], |value, _| value;
    u32, u16, u8, bool => Unsigned [UnsignedArray], |value, _| value.into();
    i64 => Signed [SignedArray], |value, _| zigzag(value);
    i32 => Signed [SignedArray], |value, _| zigzag(value.into());
    f64 => Float [FloatArray], |value, _| value.to_bits();
    &str, String, Cow<'_, str> => Text [TextArray], |text, pool| pool.text(text.as_ref()).into();
    IpAddr => Address [], |address, pool| pool.address(address).into();
}

impl<I: IntoIterator<Item: Element>> Value for Array<I> {
    const ENCODING: Encoding = <I::Item as Element>::ARRAY;

    fn encode(self, pool: &mut Pool, elements: &mut Vec<u64>) -> u64 {
        let before = elements.len();
        for element in self.0 {
            let cell = element.encode(pool, elements);
            elements.push(cell);
        }
        (elements.len() - before) as u64
    }
}

impl<K: AsRef<str>, V: AsRef<str>, I: IntoIterator<Item = (K, V)>> Value for Map<I> {
    const ENCODING: Encoding = Encoding::Map;

    fn encode(self, pool: &mut Pool, elements: &mut Vec<u64>) -> u64 {
        let before = elements.len();
        for (key, value) in self.0 {
            elements.extend([pool.text(key.as_ref()), pool.text(value.as_ref())].map(u64::from));
        }
        (elements.len() - before) as u64 / 2
    }
}
