"""Enforces a memory limit in a temporary child of a cgroup that the operator has delegated.

The parent's own settings are never changed.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def has_memory_controller(parent: Path) -> bool:
    if _is_v1(parent):
        return True
    controllers = parent / "cgroup.subtree_control"
    return controllers.is_file() and "memory" in controllers.read_text().split()


@contextmanager
def limited(parent: Path, limit: int) -> Iterator[list[str]]:
    """Yields a prefix that runs a command in the child. The command must have exited when the context ends."""
    child = parent / f"holdfast-capacity-{os.getpid()}"
    if _is_v1(parent):
        memory, swap, swap_limit = "memory.limit_in_bytes", "memory.memsw.limit_in_bytes", limit
    else:
        memory, swap, swap_limit = "memory.max", "memory.swap.max", 0
    child.mkdir()
    try:
        (child / memory).write_text(str(limit))
        # Swapped pages would escape both the limit and the RSS. The file needs swap accounting.
        if (child / swap).exists():
            (child / swap).write_text(str(swap_limit))
        # Joining before exec charges all of the server's memory to the child.
        yield ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(child / "cgroup.procs")]
    finally:
        child.rmdir()


def _is_v1(parent: Path) -> bool:
    return (parent / "memory.limit_in_bytes").is_file()
