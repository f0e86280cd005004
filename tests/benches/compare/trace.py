"""Parses the `--trace` option and its file."""

import gzip
import itertools
import lzma
import re
import zlib
from argparse import ArgumentTypeError
from codecs import BOM_UTF8
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

NUMBER = r"(?:\d{1,15}(?:\.\d*)?|\.\d+)"
TIMED_LINE = re.compile(rf"({NUMBER})\s+(.+)".encode())
# Times are in seconds of the trace. A trace with times has no rate.
DEFAULTS = {"ttl": 60.0, "warm-up": 0.0, "latency": 0.2, "rate": 0.0, "speed": 1.0}
# Below this, nginx's whole seconds and Holdfast's `min_refresh_interval` decide the result.
TTL_SECONDS_MIN = 2


@dataclass(frozen=True)
class Trace:
    """All times are those of the replay, after the speed-up."""

    name: str
    # The time and the key's number, in order of time from 0.
    reads: list[tuple[float, int]]
    ttl_seconds: float
    warm_up_seconds: float
    latency_seconds: float
    speed: float


def load(file: str, words: Sequence[str]) -> Trace:
    """Reads a trace with the options in `words`. Raises `ArgumentTypeError` if either is invalid."""
    options = DEFAULTS | dict(map(_option, words))
    speed = options["speed"]
    ttl, warm_up, latency = (options[name] / speed for name in ("ttl", "warm-up", "latency"))
    if ttl < TTL_SECONDS_MIN:
        raise ArgumentTypeError(f"ttl / speed is {ttl:g} s, but must be at least {TTL_SECONDS_MIN} s")
    lines = _lines(Path(file))
    rows = _at_rate(lines, options["rate"]) if options["rate"] else _timed(lines)
    numbers: dict[bytes, int] = {}
    reads = [(seconds / speed, numbers.setdefault(key, len(numbers))) for seconds, key in rows]
    if rows[-1][0] <= options["warm-up"]:
        raise ArgumentTypeError(f"the trace lasts {rows[-1][0]:g} s, but must outlast warm-up={options['warm-up']:g}")
    return Trace(Path(file).name, reads, ttl, warm_up, latency, speed)


def _option(word: str) -> tuple[str, float]:
    name, _, text = word.partition("=")
    if name not in DEFAULTS:
        options = ", ".join(f"{known}=N" for known in DEFAULTS)
        raise ArgumentTypeError(f"{word!r} is none of {options}; give each file its own --trace")
    if not re.fullmatch(NUMBER, text):
        raise ArgumentTypeError(f"{word!r} needs a number without a sign or a unit; times are in seconds")
    if not float(text) and name in ("rate", "speed"):
        raise ArgumentTypeError(f"{word!r} must be above 0")
    return name, float(text)


def _lines(path: Path) -> dict[int, bytes]:
    """Returns the lines that are not blank, by their numbers."""
    try:
        content = path.read_bytes()
        if content.startswith(b"\xfd7zXZ"):
            content = lzma.decompress(content)
        elif content.startswith(b"\x1f\x8b"):
            content = gzip.decompress(content)
    except (OSError, EOFError, lzma.LZMAError, zlib.error) as error:
        raise ArgumentTypeError(f"cannot read the file: {error}") from error
    if b"\0" in content:
        raise ArgumentTypeError("the file is binary or UTF-16; use UTF-8 text, either plain or as .xz or .gz")
    stripped = map(bytes.strip, content.removeprefix(BOM_UTF8).splitlines())
    lines = {number: line for number, line in enumerate(stripped, 1) if line}
    if not lines:
        raise ArgumentTypeError("the file has no reads")
    return lines


def _at_rate(lines: dict[int, bytes], rate: float) -> list[tuple[float, bytes]]:
    if all(map(TIMED_LINE.fullmatch, lines.values())):
        raise ArgumentTypeError("every line has a time, so remove rate=; speed= changes the pace")
    return [(index / rate, key) for index, key in enumerate(lines.values())]


def _timed(lines: dict[int, bytes]) -> list[tuple[float, bytes]]:
    rows = []
    for number, line in lines.items():
        if not (match := TIMED_LINE.fullmatch(line)):
            text = line[:60].decode(errors="replace")
            raise ArgumentTypeError(f"line {number} is {text!r}, not `seconds key`; a trace without times needs rate=N")
        rows.append((float(match[1]), match[2]))
    # Servers log a request when it ends, so logs are slightly out of order.
    rows.sort(key=lambda row: row[0])
    # Whole seconds would otherwise replay as bursts.
    spread = 1 if all(seconds.is_integer() for seconds, _ in rows) else 0
    reads: list[tuple[float, bytes]] = []
    for seconds, group in itertools.groupby(rows, lambda row: row[0]):
        keys = [key for _, key in group]
        reads += [(seconds - rows[0][0] + spread * index / len(keys), key) for index, key in enumerate(keys)]
    return reads
