"""Drives a Go, Java or Node example. Arguments: the language, then the example's command.

A write counts once the example has read it back and its watch has delivered it, exactly once and in order.
"""

import itertools
import subprocess
import sys
import time


def main() -> None:
    language, *command = sys.argv[1:]
    example = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
    assert example.stdin and example.stdout
    for number in itertools.count():
        key = f"example/{language}/{number}"
        print(number, file=example.stdin)
        for expected in (f"read {number}\n", f"watched {key}\n"):
            printed = example.stdout.readline()
            if printed != expected:
                sys.exit(f"the example printed {printed!r} instead of {expected!r}")
        print(f"ack {key} {number}", flush=True)
        time.sleep(0.05)


if __name__ == "__main__":
    main()
