"""Names the module of a cached function. Every script is `__main__`, so a script is told apart by its source."""

from __future__ import annotations

import hashlib
import inspect
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import PurePath
from typing import Any

#: The second is the script as a child of `multiprocessing` runs it.
_MAIN = ("__main__", "__mp_main__")
#: Stands in for the source of a notebook or an interactive session, which share results only with their forks.
_SESSION = os.urandom(16)


def module_name(function: Callable[..., Any]) -> str:
    """Returns a name that all runs of a program agree on, wherever it is installed."""
    module = str(getattr(function, "__module__", None))
    if module not in _MAIN:
        return module
    # Under a profiler or a debugger, `sys.modules` has that tool's `__main__`.
    namespace = getattr(inspect.unwrap(function), "__globals__", None) or vars(sys.modules[module])
    if source := _file_content(namespace):
        name = PurePath(namespace["__file__"]).stem
    else:
        name = "__main__"
        source = _command(function) or _SESSION
    return f"{name}-{hashlib.sha256(source).hexdigest()[:16]}"


def _file_content(namespace: Mapping[str, Any]) -> bytes | None:
    try:
        path = namespace["__file__"]
        # Only its loader can read a file within an archive.
        if get_data := getattr(namespace.get("__loader__"), "get_data", None):
            return bytes(get_data(path))
        with open(path, "rb") as file:
            return file.read()
    except (KeyError, OSError, TypeError):
        return None


def _command(function: Callable[..., Any]) -> bytes | None:
    """Returns the program of `python -c`, if it defines the function. Python 3.9 does not keep it."""
    definition = f"def {getattr(function, '__name__', '')}("
    arguments: list[str] = getattr(sys, "orig_argv", []) if sys.argv[:1] == ["-c"] else []
    return next((os.fsencode(argument) for argument in arguments if definition in argument), None)
