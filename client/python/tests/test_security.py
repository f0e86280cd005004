"""Who this client is, and how it knows that it talks to its cluster."""

from __future__ import annotations

import hashlib
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trustme
from cluster import PATIENCE, Cluster
from gateway import warm_up

import holdfast
from holdfast.exchange.pool import Pool
from holdfast.exchange.wire import Wire
from holdfast.route import Node
from holdfast.security import Wiring
from holdfast.threads import BlockingSignal

TOKEN = "of-the-tests"

pytestmark = pytest.mark.usefixtures("patient_handshakes")


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture(scope="module")
def tls(authority: trustme.CA) -> holdfast.Tls:
    return holdfast.Tls(ca=authority.cert_pem.bytes(), server_name="node.test")


@pytest.fixture(scope="module")
def secured(authority: trustme.CA, tls: holdfast.Tls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    place = tmp_path_factory.mktemp("tls")
    authority.issue_cert("node.test").private_key_and_cert_chain_pem.write_to_path(place / "node.pem")
    cluster = Cluster(configuration(place / "node.pem"), token=TOKEN, tls=tls)
    yield cluster
    cluster.stop()


def configuration(pem: Path) -> str:
    digest = hashlib.sha256(TOKEN.encode()).hexdigest()
    return f"""
tls: {{client: {{cert: {pem}, key: {pem}}}}}
auth:
  clients:
    tests: {{token_sha256: [{digest}], read: ["*"], write: ["test/*", ready]}}
"""


def test_a_client_is_known_by_its_token(secured: Cluster, tls: holdfast.Tls, key: str) -> None:
    with holdfast.Client(secured.endpoints, token=TOKEN, tls=tls) as client:
        client.set(key, "1")
        assert client.get(key).value == b"1"
        with pytest.raises(holdfast.PermissionDenied) as denied:
            client.set("another", "1")
        assert denied.value.applied is holdfast.Applied.NO
    with holdfast.Client(secured.endpoints, tls=tls) as nobody, pytest.raises(holdfast.Unauthenticated):
        nobody.get(key)


def test_upgraded_connection_has_the_clients_grants(
    connect: Any, secured: Cluster, tls: holdfast.Tls, key: str, monkeypatch: pytest.MonkeyPatch, whole_attempts: None
) -> None:
    monkeypatch.setattr("holdfast.exchange.pool.Pool._connect_grpc", lambda *_: None)
    value = b"x" * 100_000
    with connect(secured.endpoints[0], token=TOKEN, tls=tls, timeout=PATIENCE, follow_leader=False) as client:
        unary = warm_up(client)
        client.set(key, value)
        assert client.get(key).value == value
        with pytest.raises(holdfast.PermissionDenied) as denied:
            client.set("another", "1")
    assert (denied.value.applied, unary) == (holdfast.Applied.NO, [])


def test_upgrade_stays_encrypted_while_others_fail(
    secured: Cluster, tls: holdfast.Tls, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A failed opening in another thread may discard the pool's context at any time.
    monkeypatch.setattr(Pool, "_context", property(lambda _: None, lambda *_: None), raising=False)
    pool = Pool(Node(secured.endpoints[0]), Wiring(tls, TOKEN, PATIENCE), None, BlockingSignal, lambda _: None, False)
    wire = pool._connect()
    assert wire and isinstance(wire._socket, ssl.SSLSocket)


@pytest.mark.parametrize("distrust", ["authority", "name"])
def test_upgrade_verifies_the_node(secured: Cluster, tls: holdfast.Tls, distrust: str) -> None:
    tls = replace(tls, **({"ca": trustme.CA().cert_pem.bytes()} if distrust == "authority" else {"server_name": "a"}))
    with pytest.raises(ssl.SSLCertVerificationError):
        Wire.open(Wiring(tls, TOKEN, PATIENCE), secured.endpoints[0], tls.context())


def test_upgrade_presents_a_certificate_from_memory(authority: trustme.CA, tls: holdfast.Tls) -> None:
    own, server = authority.issue_cert("client.test"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.verify_mode = ssl.CERT_REQUIRED
    authority.configure_trust(server)
    authority.issue_cert("node.test").configure_cert(server)
    context = replace(tls, certificate=own.cert_chain_pems[0].bytes(), key=own.private_key_pem.bytes()).context()
    near, far = socket.socketpair()
    with ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(server.wrap_socket, far, server_side=True)
        with context.wrap_socket(near, server_hostname="node.test"), accepted.result() as peer:
            assert peer.getpeercert()["subjectAltName"] == (("DNS", "client.test"),)


def test_token_read_from_a_file_may_end_in_a_newline(secured: Cluster, tls: holdfast.Tls, key: str) -> None:
    with holdfast.Client(secured.endpoints, token=f"{TOKEN}\n", tls=tls) as client:
        client.set(key, "1")
        assert client.get(key).value == b"1"


def test_a_node_that_nobody_vouches_for_is_told_nothing(secured: Cluster, tls: holdfast.Tls, key: str) -> None:
    others = holdfast.Tls(ca=trustme.CA().cert_pem.bytes(), server_name="node.test")
    for distrusts in (others, holdfast.Tls()):
        with holdfast.Client(secured.endpoints, token=TOKEN, tls=distrusts, retries=0) as client:
            with pytest.raises(holdfast.Connect):
                client.get(key)


def test_secrets_are_not_shown() -> None:
    tls = holdfast.Tls(certificate=b"certificate", key=b"hunter2")
    assert "hunter2" not in repr(tls)
    with pytest.raises(ValueError, match="the token"):
        holdfast.Client("a:1", token="two\nlines")


@pytest.mark.parametrize("endpoints", [[], "nonsense", "a:b", ["https://a:1", "b:1"]])
def test_an_endpoint_that_is_none_is_said(endpoints: object) -> None:
    with pytest.raises(ValueError, match="endpoint"):
        holdfast.Client(endpoints)  # type: ignore[arg-type]
