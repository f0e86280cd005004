"""The client of Holdfast, a replicated, durable cache.

    client = holdfast.Client(["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"])

    @client.cached(ttl=600)
    def plan(user_id: int) -> dict:
        ...

`holdfast.aio` has the same for asyncio.
"""

from . import aio
from .answer import Answer, Bounded, Consistency, Done, Found, LastError, Replica, Role, State, Stored
from .batch import Batch
from .client import Cached, Client, Lease, Scan, Watch
from .discovery import Member
from .error import (
    Applied,
    Conflict,
    Connect,
    CrossSlot,
    Deadline,
    DiskFull,
    Error,
    Failing,
    Internal,
    InvalidArgument,
    LeaseLost,
    Membership,
    NotBuilt,
    NotInteger,
    OutOfRange,
    Overflow,
    Overloaded,
    PermissionDenied,
    TokenEpoch,
    TooLarge,
    Unauthenticated,
    Unavailable,
    UpstreamFailed,
)
from .lease import Leased, Maker
from .loading.result import Entry, Loaded, NotFound
from .near.options import NearCache
from .read import AtomicRead
from .refresh import Refreshed
from .scan import Page, Scanned, StoredEntry
from .security import Tls
from .serializer import Json, Serializer
from .times import FOREVER
from .token import InvalidToken, Token
from .txn import Incremented, TxnOutcome, TxnResult
from .txn_items import TxnCompare, TxnOp
from .watch import Cause, Event, Watched

__version__ = "0.2.0"

__all__ = [
    "FOREVER",
    "Answer",
    "Applied",
    "AtomicRead",
    "Batch",
    "Bounded",
    "Cached",
    "Cause",
    "Client",
    "Conflict",
    "Connect",
    "Consistency",
    "CrossSlot",
    "Deadline",
    "DiskFull",
    "Done",
    "Entry",
    "Error",
    "Event",
    "Failing",
    "Found",
    "Incremented",
    "Internal",
    "InvalidArgument",
    "InvalidToken",
    "Json",
    "LastError",
    "Lease",
    "LeaseLost",
    "Leased",
    "Loaded",
    "Maker",
    "Member",
    "Membership",
    "NearCache",
    "NotBuilt",
    "NotFound",
    "NotInteger",
    "OutOfRange",
    "Overflow",
    "Overloaded",
    "Page",
    "PermissionDenied",
    "Refreshed",
    "Replica",
    "Role",
    "Scan",
    "Scanned",
    "Serializer",
    "State",
    "Stored",
    "StoredEntry",
    "Tls",
    "Token",
    "TokenEpoch",
    "TooLarge",
    "TxnCompare",
    "TxnOp",
    "TxnOutcome",
    "TxnResult",
    "Unauthenticated",
    "Unavailable",
    "UpstreamFailed",
    "Watch",
    "Watched",
    "aio",
]
