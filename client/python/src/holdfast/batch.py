"""The result of `batch_get`, from the cluster, from the near cache, or from both."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from .answer import Answer, Found, Replica, answer_in, answer_of, replica_of
from .error import Error
from .lazy import lazy_fields
from .status import key_error
from .token import Token
from .v1 import cache_pb2 as v1


@dataclass(frozen=True)
class Batch:
    """A `batch_get` answered."""

    #: For each key asked for, in order, an answer or why there is none.
    results: tuple[Answer[bytes] | Error, ...]
    #: The replica that was asked, or that delivered the first result if the near cache served all.
    replica: Replica
    token: Token


def batch_of(response: v1.BatchGetResponse, elapsed: float) -> Batch:
    """`elapsed` is the seconds since the request was sent."""
    reading = (response, response.token, elapsed, None)
    results: list[Answer[bytes] | Error] = []
    for result in response.results[:]:
        answer = answer_of(result.answer, reading)
        results.append(key_error(result.error) if answer.value is None and result.HasField("error") else answer)
    return _batch(results, [_Position(response)])


def joined(keys: Sequence[bytes], local: Mapping[bytes, Found], remote: Sequence[tuple[list[bytes], Batch]]) -> Batch:
    """Puts near hits, and the results of requests with their keys, in the order of `keys`."""
    results: dict[bytes, Answer[bytes] | Error] = {key: answer_in(found) for key, found in local.items()}
    for asked, batch in remote:
        results.update(zip(asked, batch.results))
    return _batch([results[key] for key in keys], [*(batch for _, batch in remote), *local.values()])


class _Position:
    def __init__(self, response: v1.BatchGetResponse) -> None:
        self._response = response

    @property
    def replica(self) -> Replica:
        return replica_of(self._response.replica)

    @property
    def token(self) -> Token:
        return Token.decode(self._response.token)


def _batch(results: Sequence[Answer[bytes] | Error], parts: Sequence[_Position | Batch | Found]) -> Batch:
    batch = object.__new__(Batch)
    batch.__dict__.update(results=tuple(results), _parts=parts)
    return batch


lazy_fields(
    Batch,
    replica=lambda batch: batch._parts[0].replica,
    token=lambda batch: functools.reduce(Token.merge, (part.token for part in batch._parts)),
)
