"""Prints the time of a warm get-or-load against that of a Get, for each library or for those in the arguments."""

from __future__ import annotations

import statistics
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from driver import COMMANDS
from scene import Scene, started

ROUNDS = 21
SECONDS_MAX = 600


def main() -> None:
    with started(Path(tempfile.gettempdir()), nodes=1) as nodes:
        for library in sys.argv[1:] or COMMANDS:
            with ExitStack() as stack:
                scene = Scene(library, nodes, stack)
                scene.store("x" * 1000)
                times = scene.app.call(scene.key, "compare", rounds=ROUNDS).expect("result", SECONDS_MAX)
            ratios = [load / get for get, load in zip(times["get"], times["load"], strict=True)]
            low, median, high = statistics.quantiles(ratios)
            get_us = statistics.median(times["get"]) * 1000
            print(f"{library:<11} Get {get_us:4.0f} µs; get-or-load {median:.2f} times that ({low:.2f} to {high:.2f})")


if __name__ == "__main__":
    main()
