"""Protobuf's varints: seven bits a byte, the lowest first. The last byte has its high bit unset."""

from __future__ import annotations


def varint(number: int) -> bytes:
    out = []
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)
