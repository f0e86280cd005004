"""How every connection is made: encrypted or not, with which credentials, and when it is given up."""

from __future__ import annotations

import contextlib
import os
import ssl
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Union

import grpc

from .contract import MESSAGE_BYTES_MAX

#: gRPC connects again by itself. It is never longer silent than this, so that a node that is back is found soon.
_RECONNECT_MS = (100, 1_000)
#: While a call waits, its connection is pinged this often, and closed if its packets are dropped for so long.
_PROBE_EVERY_MS = 1_000
PROBE_TIMEOUT_MS = 2_000

#: A file, or what is in it.
Pem = Union[str, "Path", bytes]


@dataclass(frozen=True)
class Tls:
    """Encrypts all connections. Each is the path of a file in PEM, or its bytes."""

    #: Who vouches for the nodes; several are all trusted, as while one is replaced. Without it the system's are
    #: trusted.
    ca: Pem | None = None
    #: This client's own, and its key.
    certificate: Pem | None = None
    key: Pem | None = field(default=None, repr=False)
    #: The name that the nodes' certificates have, where it is not the address: behind a port that is forwarded.
    server_name: str | None = None

    def credentials(self) -> grpc.ChannelCredentials:
        return grpc.ssl_channel_credentials(
            root_certificates=_read(self.ca) or _system_roots(),
            private_key=_read(self.key),
            certificate_chain=_read(self.certificate),
        )

    def context(self) -> ssl.SSLContext:
        """Returns the same settings for connections outside gRPC."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["http/1.1"])
        roots = _read(self.ca) or _system_roots()
        if not roots:
            raise OSError("only gRPC knows which certificates to trust on this system")
        context.load_verify_locations(cadata=roots.decode("ascii", "ignore"))
        if self.certificate and self.key:
            with _as_file(self.certificate) as certificate, _as_file(self.key) as key:
                # Without a password, OpenSSL would ask for one on the terminal.
                context.load_cert_chain(certificate, key, password="")
        return context


@dataclass(frozen=True)
class Wiring:
    """What a channel to any node is made with."""

    tls: Tls | None
    token: str | None = field(repr=False)
    connect_timeout: float

    def __post_init__(self) -> None:
        if self.token and not (self.token.isascii() and self.token.isprintable()):
            raise ValueError("the token contains a character that is not allowed in an HTTP header")

    def channel(self, grpc_api: Any, address: str, for_watches: bool) -> Any:
        """`grpc_api` is `grpc` or `grpc.aio`."""
        options: list[tuple[str, int | str]] = [
            ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
            ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
            ("grpc.enable_http_proxy", 0),
            # Each channel has a connection of its own: one that a slow watch fills must hold up no call.
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.min_reconnect_backoff_ms", round(self.connect_timeout * 1000)),
            ("grpc.initial_reconnect_backoff_ms", _RECONNECT_MS[0]),
            ("grpc.max_reconnect_backoff_ms", _RECONNECT_MS[1]),
            ("grpc.keepalive_time_ms", _PROBE_EVERY_MS),
            ("grpc.keepalive_timeout_ms", PROBE_TIMEOUT_MS),
            ("grpc.http2.max_pings_without_data", 0),
        ]
        if grpc_api is grpc:
            # Halves the cost of a blocking call, which otherwise passes through a thread of gRPC's.
            options.append(("SingleThreadedUnaryStream", 1))
        if for_watches:
            # A frozen process's kernel still acknowledges packets. Calls use probes instead, because a ping can wait
            # for longer than this behind a large value.
            options.append(("grpc.http2.ping_timeout_ms", PROBE_TIMEOUT_MS))
        if self.tls is None:
            return grpc_api.insecure_channel(address, options=options)
        if self.tls.server_name:
            options.append(("grpc.ssl_target_name_override", self.tls.server_name))
        return grpc_api.secure_channel(address, self.tls.credentials(), options=options)

    @property
    def probe_timeout(self) -> float:
        """The seconds in which a node must accept a connection and respond on it."""
        return self.connect_timeout + PROBE_TIMEOUT_MS / 1000

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """What goes with every call."""
        return (("authorization", f"Bearer {self.token}"),) if self.token else ()


def _read(pem: Pem | None) -> bytes | None:
    return pem if pem is None or isinstance(pem, bytes) else Path(pem).read_bytes()


@contextlib.contextmanager
def _as_file(pem: Pem) -> Iterator[str | Path]:
    """The `ssl` module takes keys only from files, and a key that is in memory must not reach a disk."""
    if not isinstance(pem, bytes):
        yield pem
        return
    if not hasattr(os, "memfd_create"):
        raise OSError("only gRPC can use a client certificate that is not a file on this system")
    with open(os.memfd_create("holdfast"), "wb") as file:
        file.write(pem)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"


def _system_roots() -> bytes | None:
    """None where the system has no such file: then gRPC trusts those that it brings along."""
    return _read(ssl.get_default_verify_paths().cafile)
