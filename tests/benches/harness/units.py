"""Parses and formats the quantities in options and results."""

import argparse
import math
import re
from collections.abc import Callable

MIB = 1 << 20
UNITS = {"B": 1, "KB": 10**3, "MB": 10**6, "GB": 10**9, "KiB": 1 << 10, "MiB": MIB, "GiB": 1 << 30}

# The `add_argument` method of an option group.
AddOption = Callable[..., argparse.Action]


def size(text: str) -> int:
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([A-Za-z]+)", text)
    if not match or (total := int(float(match[1]) * UNITS.get(match[2], 0))) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive size with one of the units {', '.join(UNITS)}")
    return total


def value_size(text: str) -> int:
    if size(text) > MIB:
        raise argparse.ArgumentTypeError(f"{text!r} exceeds the default max_value_bytes; use at most 1MiB")
    return size(text)


def count(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} must be at least 1")
    return int(text)


def positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text!r} must be a positive number")
    return float(text)


def mib(total: float) -> str:
    return f"{total / MIB:,.0f} MiB"


def decimal(total: float) -> str:
    """Formats bytes in powers of 1,000."""
    unit = next((unit for unit in ("GB", "MB", "KB") if total >= UNITS[unit]), "B")
    return f"{total / UNITS[unit]:.3g} {unit}"
