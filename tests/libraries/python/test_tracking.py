"""CLIENT TRACKING on the wire: which reads are tracked, and where each invalidation appears among the replies."""

import hashlib
import json
import shlex
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from harness.holdfast import Node, cluster, under_test
from harness.process import request

if TYPE_CHECKING:
    from conftest import PlacedCluster, SharedCluster

WAIT_SECONDS = 30


@dataclass(frozen=True)
class Invalidation:
    key: str | None


EVERYTHING = Invalidation(None)


class Connection:
    """A RESP connection that shows pushes and replies in their order. An error is a string that begins with `-`."""

    def __init__(self, stream: socket.socket) -> None:
        self._stream = stream
        self._input = stream.makefile("rb")

    def send(self, *commands: str) -> None:
        encoded = ""
        for words in map(shlex.split, commands):
            encoded += f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
        self._stream.sendall(encoded.encode())

    def receive(self) -> Any:
        line = self._input.readline().decode()
        assert line, "the connection has closed"
        kind, text = line[0], line[1:-2]
        if kind in "$=":
            return self._input.read(int(text) + 2)[:-2].decode()
        if kind in "*~":
            return [self.receive() for _ in range(int(text))]
        if kind == "%":
            return {self.receive(): self.receive() for _ in range(int(text))}
        if kind == ">":
            assert (text, self.receive()) == ("2", "invalidate")
            [key] = self.receive() or [None]
            return Invalidation(key)
        return int(text) if kind == ":" else {"_": None, "+": text, "-": line[:-2]}[kind]

    def run(self, *commands: str) -> list[Any]:
        """Sends a pipeline. Returns its replies, and the invalidations that were due by its end."""
        self.send(*commands, "ECHO end")
        return list(iter(self.receive, "end"))


Connect = Callable[..., Connection]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A cluster of one node, which applies a write before its reply, and so sends no needless invalidation."""
    with cluster(under_test(), tmp_path_factory.mktemp("tracking"), {}) as [only]:
        yield only


@pytest.fixture
def connect() -> Iterator[Connect]:
    with ExitStack() as stack:

        def connect(node: Node, *setup: str) -> Connection:
            stream = socket.create_connection(("127.0.0.1", node.resp_port), WAIT_SECONDS)
            connection = Connection(stack.enter_context(stream))
            assert connection.run("HELLO 3", *setup)[1:] == ["OK"] * len(setup)
            return connection

        yield connect


@pytest.fixture
def reader(node: Node, connect: Connect) -> Connection:
    return connect(node, "CLIENT TRACKING ON")


@pytest.fixture
def writer(node: Node, connect: Connect) -> Connection:
    connection = connect(node)
    assert connection.run("FLUSHALL", "MSET a 1 b 2 c 3", "HSET h f v") == ["OK", "OK", 1]
    return connection


def invalidated(messages: list[Any]) -> set[str | None]:
    return {message.key for message in messages if isinstance(message, Invalidation)}


def tracked_keys(reader: Connection, writer: Connection) -> set[str | None]:
    assert writer.run("MSET a 4 b 5 c 6 h 7 missing 8") == ["OK"]
    return invalidated(reader.run())


def until_tracked(reader: Connection, key: str) -> Any:
    """Reads a key until no invalidation follows, which takes a follower that has applied its last change."""
    deadline = time.monotonic() + WAIT_SECONDS
    while invalidated(messages := reader.run(f"GET {key}")):
        assert time.monotonic() < deadline, f"{key} is never tracked"
    return messages[0]


@pytest.mark.parametrize(
    ("commands", "keys"),
    [
        (["GET a", "GET b", "GET missing"], "a b missing"),
        (["MGET a missing", "MGET b"], "a b missing"),
        (["HGETALL h", "TTL a", "STRLEN b"], "h a b"),
        (["EXISTS a missing", "EXPIRETIME b", "MEMORY USAGE c"], "a missing b c"),
        (["LCS a b"], "a b"),
        (["MULTI", "PTTL a", "GET b", "EXEC"], "a b"),
        (["MULTI", "GET a", "SET other 1", "EXEC"], "a"),
        (["MULTI", "GET a", "PING", "EXEC"], "a"),
        (["WATCH b", "MULTI", "GET a", "EXEC"], "a"),
        (["MULTI", "GET a", "DISCARD"], ""),
        (["SET other 1", "GET a", "MGET b c", "SET other 2"], "a b c"),
        (["""EVAL_RO "return redis.call('GET', 'a')" 0"""], "a"),
        (["MULTI", "GET a", """EVAL "return redis.call('HGET', KEYS[1], 'f')" 1 h""", "EXEC"], "a h"),
        (["INCR a", "GETSET b 1", "COPY c other"], ""),
    ],
)
def test_reads_track_their_keys(writer: Connection, reader: Connection, commands: list[str], keys: str) -> None:
    assert not invalidated(reader.run(*commands))
    assert tracked_keys(reader, writer) == set(keys.split())
    assert tracked_keys(reader, writer) == set()


@pytest.mark.parametrize(
    ("mode", "commands", "keys"),
    [
        ("OPTIN", ["GET a", "CLIENT CACHING YES", "GET b", "GET c"], "b"),
        ("OPTIN", ["CLIENT CACHING YES", "MULTI", "PTTL a", "GET b", "EXEC", "GET c"], "a b"),
        ("OPTIN", ["CLIENT CACHING YES", "MULTI", "GET a", "PING", "EXEC", "GET c"], "a"),
        ("OPTIN", ["CLIENT CACHING YES", "CLIENT ID", "GET a", "CLIENT CACHING YES", "PING", "GET b"], "a"),
        ("OPTIN", ["CLIENT CACHING YES", """EVAL "return redis.call('GET', 'a')" 0""", "GET b"], "a"),
        ("OPTOUT", ["GET a", "CLIENT CACHING NO", "GET b", "GET c"], "a c"),
        ("OPTOUT", ["CLIENT CACHING NO", "SET other 1", "GET a", "SET other 2"], "a"),
        ("OPTOUT", ["CLIENT CACHING NO", "MULTI", "GET a", "DISCARD", "GET b"], "b"),
        ("", ["GET a", "CLIENT TRACKING OFF", "GET b", "CLIENT TRACKING ON", "GET c"], "c"),
        ("", ["GET a", "RESET", "HELLO 3", "GET b"], ""),
    ],
)
def test_client_chooses_what_is_tracked(
    node: Node, connect: Connect, writer: Connection, mode: str, commands: list[str], keys: str
) -> None:
    reader = connect(node, f"CLIENT TRACKING ON {mode}")
    assert not invalidated(reader.run(*commands))
    assert tracked_keys(reader, writer) == set(keys.split())


def test_reads_of_others_and_sources_of_copies_stay_tracked(writer: Connection, reader: Connection) -> None:
    assert reader.run("GET a") == ["1"]
    writer.run("SET b 1", "GET a", "SET b 2", "COPY a other", """EVAL "return redis.call('GET', 'a')" 0""")
    assert reader.run() == []
    assert tracked_keys(reader, writer) == {"a"}


def test_noloop_skips_only_own_changes(node: Node, connect: Connect, writer: Connection) -> None:
    reader = connect(node, "CLIENT TRACKING ON NOLOOP")
    reader.run("MGET a b c h missing")
    assert reader.run("SET a 2", "INCR b", """EVAL "return redis.call('DEL', 'h')" 0""") == ["OK", 3, 1]
    # These change nothing, so the client still has the keys that the node now forgets.
    assert invalidated(reader.run("SET c 1 NX", "DEL missing")) == {"c", "missing"}
    # The client keeps the value that it read between its writes.
    assert reader.run("SET a 3", "GET a", "SET a 4") == ["OK", "3", "OK", Invalidation("a")]


@pytest.mark.parametrize(
    "commands",
    [
        ["GET a", "SET a 2"],
        ["SET a 2", "GET a", "SET a 3"],
        ["MULTI", "GET a", "SET a 2", "EXEC"],
        ["""EVAL "local old = redis.call('GET', 'a'); redis.call('SET', 'a', 2); return old" 0"""],
    ],
)
def test_invalidation_follows_the_outdated_reply(writer: Connection, reader: Connection, commands: list[str]) -> None:
    messages = reader.run(*commands)
    read = next(index for index, message in enumerate(messages) if message in ("1", "2", ["1", "OK"]))
    assert Invalidation("a") in messages[read:]


def test_other_databases_report_plain_names(node: Node, connect: Connect, writer: Connection) -> None:
    reader = connect(node, "SELECT 5", "CLIENT TRACKING ON")
    assert reader.run("GET a") == [None]
    assert tracked_keys(reader, writer) == set()
    writer.run("SELECT 5")
    assert tracked_keys(reader, writer) == {"a"}


@pytest.mark.parametrize("flush", ["FLUSHDB", "FLUSHALL"])
def test_flush_invalidates_everything(node: Node, connect: Connect, reader: Connection, flush: str) -> None:
    assert connect(node, "CLIENT TRACKING ON NOLOOP").run(flush) == [EVERYTHING, "OK"]
    assert reader.receive() == EVERYTHING


def test_idle_client_learns_of_expiry(reader: Connection) -> None:
    # If the machine stalls, the key expires before it is read.
    for lifetime_ms in (300, 10_000):
        reader.run(f"SET brief 1 PX {lifetime_ms}")
        if reader.run("GET brief") == ["1"]:
            break
    assert reader.receive() == Invalidation("brief")
    assert reader.run("GET brief")[0] is None


def test_tag_invalidates_only_its_keys(node: Node, writer: Connection, reader: Connection) -> None:
    for key, tag in [("a", "red"), ("b", "blue")]:
        assert request(node.client_port, "PUT", f"/v1/kv/{key}?tags={tag}")[0] < 300
    assert reader.run("GET a", "GET b") == ["", ""]
    assert request(node.client_port, "DELETE", "/v1/kv?tag=red")[0] < 300
    assert reader.receive() == Invalidation("a")
    assert tracked_keys(reader, writer) == {"b"}


def test_endless_pipeline_does_not_postpone_invalidations(writer: Connection, reader: Connection) -> None:
    assert reader.run("GET a") == ["1"]
    is_done = threading.Event()

    def keep_sending() -> None:
        while not is_done.is_set():
            reader.send(*["GET b"] * 100)
        reader.send("ECHO end")

    sender = threading.Thread(target=keep_sending)
    sender.start()
    try:
        assert reader.receive() == "2"
        writer.run("SET a 2")
        assert next(message for message in iter(reader.receive, "end") if message != "2") == Invalidation("a")
    finally:
        is_done.set()
        assert set(iter(reader.receive, "end")) <= {"2"}
        sender.join()


def test_connection_reports_its_tracking(node: Node, connect: Connect) -> None:
    client = connect(node)
    questions = ["CLIENT TRACKINGINFO", "CLIENT GETREDIR", "CLIENT INFO"]
    info, redirect, line = client.run(*questions)
    assert (info, redirect) == ({"flags": ["off"], "redirect": -1, "prefixes": []}, -1)
    assert {"flags=N", "redir=-1"} <= set(line.split())
    *_, info, redirect, line = client.run("CLIENT TRACKING ON OPTIN NOLOOP", "CLIENT CACHING YES", *questions)
    assert (info, redirect) == ({"flags": ["on", "optin", "caching-yes", "noloop"], "redirect": 0, "prefixes": []}, 0)
    assert {"flags=t", "redir=0"} <= set(line.split())


@pytest.mark.parametrize(
    ("commands", "advice"),
    [
        (["CLIENT TRACKING ON BCAST"], "omit them"),
        (["CLIENT TRACKING ON PREFIX a"], "omit them"),
        (["CLIENT TRACKING ON REDIRECT 1"], "on this connection"),
        (["HELLO 2", "CLIENT TRACKING ON"], "send HELLO 3"),
        (["CLIENT TRACKING ON", "HELLO 2"], "send CLIENT TRACKING OFF"),
        (["CLIENT TRACKING ON OPTIN OPTOUT"], "can't specify both"),
        (["CLIENT TRACKING ON OPTIN", "CLIENT TRACKING ON OPTOUT"], "can't switch"),
        (["CLIENT TRACKING ON OPTOUT", "CLIENT CACHING YES"], "only valid"),
        (["CLIENT CACHING YES"], "only when the client is in tracking mode"),
        (["CLIENT TRACKING MAYBE"], "syntax error"),
        (["CLIENT TRACKING ON OPTIN", "MULTI", "CLIENT CACHING YES"], "send it before MULTI"),
    ],
)
def test_refusal_says_what_to_do(node: Node, connect: Connect, commands: list[str], advice: str) -> None:
    client = connect(node)
    client.send(*commands)
    refusal = [client.receive() for _ in commands][-1]
    assert refusal.startswith("-ERR") and advice in refusal


def test_client_drops_everything_when_access_changes_or_the_node_stops(tmp_path: Path, connect: Connect) -> None:
    def client(name: str, **grants: list[str]) -> dict[str, object]:
        return {name: {"token_sha256": [hashlib.sha256(name.encode()).hexdigest()], **grants}}

    clients = client("all", read=["*"], write=["*"]) | client("some", read=["a", "b"])
    with cluster(under_test(), tmp_path, {"auth": {"clients": clients, "public": {"read": ["open"]}}}) as [node]:
        writer = connect(node, "AUTH all")
        reader = connect(node, "AUTH all", "CLIENT TRACKING ON")
        assert reader.run("GET c", "AUTH some") == [None, EVERYTHING, "OK"]
        assert reader.run("GET h")[0].startswith("-NOPERM")
        reader.run("GET a")
        assert tracked_keys(reader, writer) == {"a"}

        reader.run("MGET a b")
        path = node.data_dir.with_suffix(".yaml")
        config = json.loads(path.read_text())
        config["auth"]["clients"]["some"]["read"] = ["b"]
        path.write_text(json.dumps(config))
        node.process.send_signal(signal.SIGHUP)
        assert EVERYTHING in iter(reader.receive, None)
        assert "a" not in tracked_keys(reader, writer)

        node.process.terminate()
        assert EVERYTHING in iter(reader.receive, None)


@pytest.mark.parametrize(
    "write",
    [
        ["SET tracking:own 1"],
        ["MSET tracking:other 1 tracking:own 1"],
        ["MULTI", "INCR tracking:own", "EXEC"],
        ["""EVAL "return redis.call('INCR', 'tracking:own')" 0"""],
    ],
)
def test_follower_invalidates_before_it_acknowledges(
    shared: "SharedCluster", connect: Connect, write: list[str]
) -> None:
    writer, neighbour = (connect(shared.follower, "CLIENT TRACKING ON") for _ in range(2))
    for _ in range(10):
        until_tracked(writer, "tracking:own")
        until_tracked(neighbour, "tracking:own")
        assert Invalidation("tracking:own") in writer.run(*write)[:-1]
        assert neighbour.run() == [Invalidation("tracking:own")]


def test_watch_reveals_a_write_through_another_node(shared: "SharedCluster", connect: Connect) -> None:
    reader, writer = (connect(shared.follower, "CLIENT TRACKING ON"), connect(shared.others[0]))
    for _ in range(10):
        until_tracked(reader, "tracking:watched")
        writer.run("INCR tracking:watched")
        assert reader.run("WATCH tracking:watched", "UNWATCH") == [Invalidation("tracking:watched"), "OK", "OK"]


def test_keys_that_other_nodes_hold_are_invalidated_at_once(placed: "PlacedCluster", connect: Connect) -> None:
    keys = {f"key:{number}" for number in range(40)}
    readers = [connect(node, "CLIENT TRACKING ON") for node in placed.nodes]
    kept = []
    for reader in readers:
        messages = reader.run(*(f"GET {key}" for key in keys))
        assert messages[0] is None
        kept.append(keys - invalidated(messages))
    assert any(0 < len(its) < len(keys) for its in kept)

    connect(placed.nodes[0]).run(*(f"SET {key} 1" for key in keys))
    for reader, its in zip(readers, kept, strict=True):
        assert {reader.receive().key for _ in its} == its
