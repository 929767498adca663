"""Just enough of protobuf, Snappy and OTLP to write requests without any library."""

import struct
from collections.abc import Iterable, Sequence
from typing import TypeVar

Item = TypeVar("Item")


def batches(items: Sequence[Item], size: int) -> list[Sequence[Item]]:
    return [items[at : at + size] for at in range(0, len(items), size)]


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number: int, *parts: bytes | str) -> bytes:
    """A string or a message."""
    body = b"".join(part.encode() if isinstance(part, str) else part for part in parts)
    return varint(number << 3 | 2) + varint(len(body)) + body


def integer(number: int, value: int) -> bytes:
    return varint(number << 3) + varint(value)


def fixed64(number: int, value: int) -> bytes:
    return struct.pack("<BQ", number << 3 | 1, value)


def double(number: int, value: float) -> bytes:
    return struct.pack("<Bd", number << 3 | 1, value)


def snappy(data: bytes) -> bytes:
    """A block of one literal."""
    return varint(len(data)) + b"\xfc" + struct.pack("<I", len(data) - 1) + data


def attribute(number: int, key: str, value: str) -> bytes:
    return field(number, field(1, key), field(2, field(1, value)))


def otlp(service: str, items: Iterable[bytes]) -> bytes:
    """The spans, log records or metrics of one service. Such requests can be concatenated."""
    resource = field(1, attribute(1, "service.name", service))
    return field(1, resource, field(2, *(field(2, item) for item in items)))
