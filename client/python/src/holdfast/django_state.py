"""Runs a background refresh with its caller's Django state, and closes the connections that it opens.

Django keeps request state in asgiref's `Local`, which a copied context does not carry to another thread, and closes
connections only at the end of a request. This module imports neither package: it uses what the application has loaded.
"""

from __future__ import annotations

import contextlib
import contextvars
import sys

from .waiting import Work

#: Django's own request state: the module, the getter and the setter.
_STATE = (
    ("django.utils.translation", "get_language", "activate"),
    ("django.utils.timezone", "get_current_timezone", "activate"),
    ("django.urls", "get_urlconf", "set_urlconf"),
    ("django.urls", "get_script_prefix", "set_script_prefix"),
)
_NOT_FOUND = (("django.http", "Http404"), ("django.core.exceptions", "ObjectDoesNotExist"))


def for_thread(work: Work) -> tuple[Work, contextvars.Context]:
    """Captures the caller's state. Returns the work for a new thread, and the context to run it in."""
    if not _is_configured():
        return work, contextvars.copy_context()
    state = [
        (getattr(module, getter), getattr(module, setter), getattr(module, getter)())
        for name, getter, setter in _STATE
        # Another thread may still be importing the module.
        if hasattr(module := sys.modules.get(name), getter) and hasattr(module, setter)
    ]

    async def run() -> None:
        # Also brings the application's own locals, such as a tenant. asgiref has no public API for that, so Django's
        # state does not depend on it.
        if restore := getattr(sys.modules.get("asgiref.sync"), "_restore_context", None):
            restore(contextvars.copy_context())
        _leave_request()
        for get, activate, value in state:
            if get() != value:
                activate(value)
        try:
            await work()
        finally:
            _close_connections()

    return run, _copy_context()


def for_task(work: Work) -> tuple[Work, contextvars.Context]:
    """Like `for_thread`, for a task of the caller's event loop, which inherits the state."""
    asgiref = sys.modules.get("asgiref.sync")
    if not (asgiref and _is_configured()):
        return work, contextvars.copy_context()

    async def run() -> None:
        _leave_request()
        # The ORM runs in a thread, which holds the connections. The request's thread may end before this task does.
        async with asgiref.ThreadSensitiveContext():
            try:
                await work()
            finally:
                if not isinstance(sys.exc_info()[1], GeneratorExit):
                    await asgiref.sync_to_async(_close_connections)()

    return run, _copy_context()


def is_not_found(error: Exception) -> bool:
    """Returns whether the error is one of Django's for "not found", which is a loader's result and not its failure."""
    return any(isinstance(error, getattr(sys.modules.get(module), name, ())) for module, name in _NOT_FOUND)


def _is_configured() -> bool:
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings is not None and bool(settings.configured)


def _copy_context() -> contextvars.Context:
    """Copies the caller's context, without the variables that select the request's thread."""
    context = contextvars.Context()
    for variable, value in contextvars.copy_context().items():
        if variable.name not in ("thread_sensitive_context", "deadlock_context"):
            # asgiref 3.8 changes a local's dictionary in place, so the caller's next request would show through.
            is_shared = variable.name == "asgiref.local" and isinstance(value, dict)
            context.run(variable.set, dict(value) if is_shared else value)
    return context


def _leave_request() -> None:
    """Forgets the locals that only the request may use: its thread, and its cache clients."""
    if asgiref := sys.modules.get("asgiref.sync"):
        asgiref.AsyncToSync.executors.current = None
    if caches := getattr(sys.modules.get("django.core.cache"), "caches", None):
        for alias in caches:
            with contextlib.suppress(AttributeError):
                del caches[alias]


def _close_connections() -> None:
    """Closes this thread's connections, or returns them to their pool. No later request could reuse them."""
    with contextlib.ExitStack() as stack:
        for module, name in (("django.core.cache", "caches"), ("django.db", "connections")):
            if handler := getattr(sys.modules.get(module), name, None):
                stack.callback(handler.close_all)
