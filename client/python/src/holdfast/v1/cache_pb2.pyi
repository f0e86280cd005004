from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Consistency(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONSISTENCY_UNSPECIFIED: _ClassVar[Consistency]
    CONSISTENCY_SESSION: _ClassVar[Consistency]
    CONSISTENCY_LOCAL: _ClassVar[Consistency]
    CONSISTENCY_BOUNDED: _ClassVar[Consistency]
    CONSISTENCY_LINEARIZABLE: _ClassVar[Consistency]

class OnBehind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ON_BEHIND_UNSPECIFIED: _ClassVar[OnBehind]
    ON_BEHIND_ERROR: _ClassVar[OnBehind]
    ON_BEHIND_SERVE: _ClassVar[OnBehind]

class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    STATE_UNSPECIFIED: _ClassVar[State]
    STATE_FRESH: _ClassVar[State]
    STATE_STALE: _ClassVar[State]
    STATE_STALE_ON_ERROR: _ClassVar[State]
    STATE_NEGATIVE: _ClassVar[State]
    STATE_PLACEHOLDER: _ClassVar[State]
    STATE_MISS: _ClassVar[State]

class FetchOnMiss(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    FETCH_ON_MISS_UNSPECIFIED: _ClassVar[FetchOnMiss]
    FETCH_ON_MISS_SYNC: _ClassVar[FetchOnMiss]
    FETCH_ON_MISS_ASYNC: _ClassVar[FetchOnMiss]

class FailureClass(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    FAILURE_CLASS_UNSPECIFIED: _ClassVar[FailureClass]
    FAILURE_CLASS_CONNECT: _ClassVar[FailureClass]
    FAILURE_CLASS_TIMEOUT: _ClassVar[FailureClass]
    FAILURE_CLASS_STATUS: _ClassVar[FailureClass]
    FAILURE_CLASS_INCOMPLETE: _ClassVar[FailureClass]
    FAILURE_CLASS_TOO_LARGE: _ClassVar[FailureClass]
    FAILURE_CLASS_MALFORMED: _ClassVar[FailureClass]
    FAILURE_CLASS_MISSING_FIELD: _ClassVar[FailureClass]
    FAILURE_CLASS_REDIRECT: _ClassVar[FailureClass]
    FAILURE_CLASS_REFUSED: _ClassVar[FailureClass]
    FAILURE_CLASS_OVERLOADED: _ClassVar[FailureClass]
    FAILURE_CLASS_CONTENT_TYPE: _ClassVar[FailureClass]
    FAILURE_CLASS_EMPTY: _ClassVar[FailureClass]
    FAILURE_CLASS_NO_STORE: _ClassVar[FailureClass]
    FAILURE_CLASS_PAUSED: _ClassVar[FailureClass]
    FAILURE_CLASS_BREAKER: _ClassVar[FailureClass]
    FAILURE_CLASS_LEASE: _ClassVar[FailureClass]

class LeaseState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEASE_STATE_UNSPECIFIED: _ClassVar[LeaseState]
    LEASE_STATE_WON: _ClassVar[LeaseState]
    LEASE_STATE_HELD: _ClassVar[LeaseState]
    LEASE_STATE_UNAVAILABLE: _ClassVar[LeaseState]

class Role(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ROLE_UNSPECIFIED: _ClassVar[Role]
    ROLE_LEADER: _ClassVar[Role]
    ROLE_VOTER: _ClassVar[Role]
    ROLE_LEARNER: _ClassVar[Role]

class Origin(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ORIGIN_UNSPECIFIED: _ClassVar[Origin]
    ORIGIN_PLAIN: _ClassVar[Origin]
    ORIGIN_SET: _ClassVar[Origin]
    ORIGIN_FETCHED: _ClassVar[Origin]

class ChangeCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CHANGE_CAUSE_UNSPECIFIED: _ClassVar[ChangeCause]
    CHANGE_CAUSE_STORED: _ClassVar[ChangeCause]
    CHANGE_CAUSE_SET: _ClassVar[ChangeCause]
    CHANGE_CAUSE_DELETE: _ClassVar[ChangeCause]
    CHANGE_CAUSE_REFRESH: _ClassVar[ChangeCause]
    CHANGE_CAUSE_INVALIDATE: _ClassVar[ChangeCause]
    CHANGE_CAUSE_SWEEP: _ClassVar[ChangeCause]
    CHANGE_CAUSE_BARRIER: _ClassVar[ChangeCause]
    CHANGE_CAUSE_TOUCH: _ClassVar[ChangeCause]
    CHANGE_CAUSE_EVICT: _ClassVar[ChangeCause]
CONSISTENCY_UNSPECIFIED: Consistency
CONSISTENCY_SESSION: Consistency
CONSISTENCY_LOCAL: Consistency
CONSISTENCY_BOUNDED: Consistency
CONSISTENCY_LINEARIZABLE: Consistency
ON_BEHIND_UNSPECIFIED: OnBehind
ON_BEHIND_ERROR: OnBehind
ON_BEHIND_SERVE: OnBehind
STATE_UNSPECIFIED: State
STATE_FRESH: State
STATE_STALE: State
STATE_STALE_ON_ERROR: State
STATE_NEGATIVE: State
STATE_PLACEHOLDER: State
STATE_MISS: State
FETCH_ON_MISS_UNSPECIFIED: FetchOnMiss
FETCH_ON_MISS_SYNC: FetchOnMiss
FETCH_ON_MISS_ASYNC: FetchOnMiss
FAILURE_CLASS_UNSPECIFIED: FailureClass
FAILURE_CLASS_CONNECT: FailureClass
FAILURE_CLASS_TIMEOUT: FailureClass
FAILURE_CLASS_STATUS: FailureClass
FAILURE_CLASS_INCOMPLETE: FailureClass
FAILURE_CLASS_TOO_LARGE: FailureClass
FAILURE_CLASS_MALFORMED: FailureClass
FAILURE_CLASS_MISSING_FIELD: FailureClass
FAILURE_CLASS_REDIRECT: FailureClass
FAILURE_CLASS_REFUSED: FailureClass
FAILURE_CLASS_OVERLOADED: FailureClass
FAILURE_CLASS_CONTENT_TYPE: FailureClass
FAILURE_CLASS_EMPTY: FailureClass
FAILURE_CLASS_NO_STORE: FailureClass
FAILURE_CLASS_PAUSED: FailureClass
FAILURE_CLASS_BREAKER: FailureClass
FAILURE_CLASS_LEASE: FailureClass
LEASE_STATE_UNSPECIFIED: LeaseState
LEASE_STATE_WON: LeaseState
LEASE_STATE_HELD: LeaseState
LEASE_STATE_UNAVAILABLE: LeaseState
ROLE_UNSPECIFIED: Role
ROLE_LEADER: Role
ROLE_VOTER: Role
ROLE_LEARNER: Role
ORIGIN_UNSPECIFIED: Origin
ORIGIN_PLAIN: Origin
ORIGIN_SET: Origin
ORIGIN_FETCHED: Origin
CHANGE_CAUSE_UNSPECIFIED: ChangeCause
CHANGE_CAUSE_STORED: ChangeCause
CHANGE_CAUSE_SET: ChangeCause
CHANGE_CAUSE_DELETE: ChangeCause
CHANGE_CAUSE_REFRESH: ChangeCause
CHANGE_CAUSE_INVALIDATE: ChangeCause
CHANGE_CAUSE_SWEEP: ChangeCause
CHANGE_CAUSE_BARRIER: ChangeCause
CHANGE_CAUSE_TOUCH: ChangeCause
CHANGE_CAUSE_EVICT: ChangeCause

class RequestId(_message.Message):
    __slots__ = ("client", "seq", "done_below")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    DONE_BELOW_FIELD_NUMBER: _ClassVar[int]
    client: bytes
    seq: int
    done_below: int
    def __init__(self, client: _Optional[bytes] = ..., seq: _Optional[int] = ..., done_below: _Optional[int] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("key", "consistency", "token", "max_staleness", "max_age", "only_if_cached", "no_cache", "if_version_not", "fetch_on_miss", "lease", "lease_timeout", "request_id", "on_behind", "lease_renewal", "accept_not_found", "renew_lease_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_FIELD_NUMBER: _ClassVar[int]
    MAX_AGE_FIELD_NUMBER: _ClassVar[int]
    ONLY_IF_CACHED_FIELD_NUMBER: _ClassVar[int]
    NO_CACHE_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_NOT_FIELD_NUMBER: _ClassVar[int]
    FETCH_ON_MISS_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    LEASE_TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ON_BEHIND_FIELD_NUMBER: _ClassVar[int]
    LEASE_RENEWAL_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_NOT_FOUND_FIELD_NUMBER: _ClassVar[int]
    RENEW_LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    consistency: Consistency
    token: bytes
    max_staleness: _duration_pb2.Duration
    max_age: _duration_pb2.Duration
    only_if_cached: bool
    no_cache: bool
    if_version_not: int
    fetch_on_miss: FetchOnMiss
    lease: bool
    lease_timeout: _duration_pb2.Duration
    request_id: RequestId
    on_behind: OnBehind
    lease_renewal: _duration_pb2.Duration
    accept_not_found: bool
    renew_lease_id: int
    def __init__(self, key: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., token: _Optional[bytes] = ..., max_staleness: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., max_age: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., only_if_cached: bool = ..., no_cache: bool = ..., if_version_not: _Optional[int] = ..., fetch_on_miss: _Optional[_Union[FetchOnMiss, str]] = ..., lease: bool = ..., lease_timeout: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ..., on_behind: _Optional[_Union[OnBehind, str]] = ..., lease_renewal: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., accept_not_found: bool = ..., renew_lease_id: _Optional[int] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("answer", "replica", "token", "lease")
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    answer: Answer
    replica: Replica
    token: bytes
    lease: Lease
    def __init__(self, answer: _Optional[_Union[Answer, _Mapping]] = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ..., lease: _Optional[_Union[Lease, _Mapping]] = ...) -> None: ...

class Lease(_message.Message):
    __slots__ = ("state", "id", "expires_in_ms", "renew_in_ms")
    STATE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_IN_MS_FIELD_NUMBER: _ClassVar[int]
    RENEW_IN_MS_FIELD_NUMBER: _ClassVar[int]
    state: LeaseState
    id: int
    expires_in_ms: int
    renew_in_ms: int
    def __init__(self, state: _Optional[_Union[LeaseState, str]] = ..., id: _Optional[int] = ..., expires_in_ms: _Optional[int] = ..., renew_in_ms: _Optional[int] = ...) -> None: ...

class Answer(_message.Message):
    __slots__ = ("value", "state", "version", "age_ms", "ttl_ms", "expires_in_ms", "refresh_due", "refreshing", "stored", "upstream", "last_error", "content_type")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_IN_MS_FIELD_NUMBER: _ClassVar[int]
    REFRESH_DUE_FIELD_NUMBER: _ClassVar[int]
    REFRESHING_FIELD_NUMBER: _ClassVar[int]
    STORED_FIELD_NUMBER: _ClassVar[int]
    UPSTREAM_FIELD_NUMBER: _ClassVar[int]
    LAST_ERROR_FIELD_NUMBER: _ClassVar[int]
    CONTENT_TYPE_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    state: State
    version: int
    age_ms: int
    ttl_ms: int
    expires_in_ms: int
    refresh_due: bool
    refreshing: bool
    stored: bool
    upstream: str
    last_error: LastError
    content_type: str
    def __init__(self, value: _Optional[bytes] = ..., state: _Optional[_Union[State, str]] = ..., version: _Optional[int] = ..., age_ms: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., expires_in_ms: _Optional[int] = ..., refresh_due: bool = ..., refreshing: bool = ..., stored: bool = ..., upstream: _Optional[str] = ..., last_error: _Optional[_Union[LastError, _Mapping]] = ..., content_type: _Optional[str] = ...) -> None: ...

class LastError(_message.Message):
    __slots__ = ("status", "at", "count", "next_attempt")
    CLASS_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    NEXT_ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    status: int
    at: _timestamp_pb2.Timestamp
    count: int
    next_attempt: _timestamp_pb2.Timestamp
    def __init__(self, status: _Optional[int] = ..., at: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., count: _Optional[int] = ..., next_attempt: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., **kwargs) -> None: ...

class Replica(_message.Message):
    __slots__ = ("node_id", "region", "role", "revision", "replica_lag_ms", "stale")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    REPLICA_LAG_MS_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    region: str
    role: Role
    revision: int
    replica_lag_ms: int
    stale: bool
    def __init__(self, node_id: _Optional[int] = ..., region: _Optional[str] = ..., role: _Optional[_Union[Role, str]] = ..., revision: _Optional[int] = ..., replica_lag_ms: _Optional[int] = ..., stale: bool = ...) -> None: ...

class BatchGetRequest(_message.Message):
    __slots__ = ("keys", "consistency", "token", "max_staleness", "on_behind")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_FIELD_NUMBER: _ClassVar[int]
    ON_BEHIND_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    consistency: Consistency
    token: bytes
    max_staleness: _duration_pb2.Duration
    on_behind: OnBehind
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., token: _Optional[bytes] = ..., max_staleness: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., on_behind: _Optional[_Union[OnBehind, str]] = ...) -> None: ...

class BatchGetResponse(_message.Message):
    __slots__ = ("results", "replica", "token")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[BatchGetResult]
    replica: Replica
    token: bytes
    def __init__(self, results: _Optional[_Iterable[_Union[BatchGetResult, _Mapping]]] = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ...) -> None: ...

class BatchGetResult(_message.Message):
    __slots__ = ("answer", "error")
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    answer: Answer
    error: KeyError
    def __init__(self, answer: _Optional[_Union[Answer, _Mapping]] = ..., error: _Optional[_Union[KeyError, _Mapping]] = ...) -> None: ...

class KeyError(_message.Message):
    __slots__ = ("code", "reason", "message", "upstream", "metadata", "retry_after")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    UPSTREAM_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_FIELD_NUMBER: _ClassVar[int]
    code: int
    reason: str
    message: str
    upstream: str
    metadata: _containers.ScalarMap[str, str]
    retry_after: _duration_pb2.Duration
    def __init__(self, code: _Optional[int] = ..., reason: _Optional[str] = ..., message: _Optional[str] = ..., upstream: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., retry_after: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class SetRequest(_message.Message):
    __slots__ = ("key", "value", "ttl", "expires_at", "stale_while_revalidate", "stale_if_error", "tags", "content_type", "if_version", "if_absent", "request_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    STALE_WHILE_REVALIDATE_FIELD_NUMBER: _ClassVar[int]
    STALE_IF_ERROR_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    CONTENT_TYPE_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_FIELD_NUMBER: _ClassVar[int]
    IF_ABSENT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    ttl: _duration_pb2.Duration
    expires_at: _timestamp_pb2.Timestamp
    stale_while_revalidate: _duration_pb2.Duration
    stale_if_error: _duration_pb2.Duration
    tags: _containers.RepeatedScalarFieldContainer[str]
    content_type: str
    if_version: int
    if_absent: bool
    request_id: RequestId
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., expires_at: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., stale_while_revalidate: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., stale_if_error: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., tags: _Optional[_Iterable[str]] = ..., content_type: _Optional[str] = ..., if_version: _Optional[int] = ..., if_absent: bool = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ...) -> None: ...

class SetResponse(_message.Message):
    __slots__ = ("version", "replica", "token")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    version: int
    replica: Replica
    token: bytes
    def __init__(self, version: _Optional[int] = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ...) -> None: ...

class TouchRequest(_message.Message):
    __slots__ = ("key", "ttl", "expires_at", "stale_while_revalidate", "stale_if_error", "if_version", "request_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    STALE_WHILE_REVALIDATE_FIELD_NUMBER: _ClassVar[int]
    STALE_IF_ERROR_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    ttl: _duration_pb2.Duration
    expires_at: _timestamp_pb2.Timestamp
    stale_while_revalidate: _duration_pb2.Duration
    stale_if_error: _duration_pb2.Duration
    if_version: int
    request_id: RequestId
    def __init__(self, key: _Optional[bytes] = ..., ttl: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., expires_at: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., stale_while_revalidate: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., stale_if_error: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., if_version: _Optional[int] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ...) -> None: ...

class TouchResponse(_message.Message):
    __slots__ = ("existed", "replica", "token")
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    existed: bool
    replica: Replica
    token: bytes
    def __init__(self, existed: bool = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ...) -> None: ...

class ExchangeRequest(_message.Message):
    __slots__ = ("calls",)
    CALLS_FIELD_NUMBER: _ClassVar[int]
    calls: _containers.RepeatedCompositeFieldContainer[ExchangeCall]
    def __init__(self, calls: _Optional[_Iterable[_Union[ExchangeCall, _Mapping]]] = ...) -> None: ...

class ExchangeCall(_message.Message):
    __slots__ = ("id", "timeout_ms", "traceparent", "get", "set", "delete", "invalidate", "touch", "batch_get", "sync", "track", "value_bytes_max")
    ID_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    INVALIDATE_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    BATCH_GET_FIELD_NUMBER: _ClassVar[int]
    SYNC_FIELD_NUMBER: _ClassVar[int]
    TRACK_FIELD_NUMBER: _ClassVar[int]
    VALUE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    id: int
    timeout_ms: int
    traceparent: str
    get: GetRequest
    set: SetRequest
    delete: DeleteRequest
    invalidate: InvalidateRequest
    touch: TouchRequest
    batch_get: BatchGetRequest
    sync: SyncRequest
    track: bool
    value_bytes_max: int
    def __init__(self, id: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., traceparent: _Optional[str] = ..., get: _Optional[_Union[GetRequest, _Mapping]] = ..., set: _Optional[_Union[SetRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., invalidate: _Optional[_Union[InvalidateRequest, _Mapping]] = ..., touch: _Optional[_Union[TouchRequest, _Mapping]] = ..., batch_get: _Optional[_Union[BatchGetRequest, _Mapping]] = ..., sync: _Optional[_Union[SyncRequest, _Mapping]] = ..., track: bool = ..., value_bytes_max: _Optional[int] = ...) -> None: ...

class SyncRequest(_message.Message):
    __slots__ = ("read_keys",)
    READ_KEYS_FIELD_NUMBER: _ClassVar[int]
    read_keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, read_keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class SyncResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Tracking(_message.Message):
    __slots__ = ("invalidated", "invalidate_all", "lag_ms", "position")
    INVALIDATED_FIELD_NUMBER: _ClassVar[int]
    INVALIDATE_ALL_FIELD_NUMBER: _ClassVar[int]
    LAG_MS_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    invalidated: _containers.RepeatedScalarFieldContainer[bytes]
    invalidate_all: bool
    lag_ms: int
    position: bytes
    def __init__(self, invalidated: _Optional[_Iterable[bytes]] = ..., invalidate_all: bool = ..., lag_ms: _Optional[int] = ..., position: _Optional[bytes] = ...) -> None: ...

class ExchangeResponse(_message.Message):
    __slots__ = ("replies", "replica", "token", "closing", "shard_leaders", "version", "tracking")
    REPLIES_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    CLOSING_FIELD_NUMBER: _ClassVar[int]
    SHARD_LEADERS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TRACKING_FIELD_NUMBER: _ClassVar[int]
    replies: _containers.RepeatedCompositeFieldContainer[ExchangeReply]
    replica: Replica
    token: bytes
    closing: bool
    shard_leaders: str
    version: int
    tracking: Tracking
    def __init__(self, replies: _Optional[_Iterable[_Union[ExchangeReply, _Mapping]]] = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ..., closing: bool = ..., shard_leaders: _Optional[str] = ..., version: _Optional[int] = ..., tracking: _Optional[_Union[Tracking, _Mapping]] = ...) -> None: ...

class ExchangeReply(_message.Message):
    __slots__ = ("id", "error", "answer", "get", "set", "delete", "invalidate", "touch", "batch_get", "sync", "large", "leader", "keep_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    INVALIDATE_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    BATCH_GET_FIELD_NUMBER: _ClassVar[int]
    SYNC_FIELD_NUMBER: _ClassVar[int]
    LARGE_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    KEEP_MS_FIELD_NUMBER: _ClassVar[int]
    id: int
    error: KeyError
    answer: Answer
    get: GetResponse
    set: SetResponse
    delete: DeleteResponse
    invalidate: InvalidateResponse
    touch: TouchResponse
    batch_get: BatchGetResponse
    sync: SyncResponse
    large: int
    leader: str
    keep_ms: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, id: _Optional[int] = ..., error: _Optional[_Union[KeyError, _Mapping]] = ..., answer: _Optional[_Union[Answer, _Mapping]] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., set: _Optional[_Union[SetResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteResponse, _Mapping]] = ..., invalidate: _Optional[_Union[InvalidateResponse, _Mapping]] = ..., touch: _Optional[_Union[TouchResponse, _Mapping]] = ..., batch_get: _Optional[_Union[BatchGetResponse, _Mapping]] = ..., sync: _Optional[_Union[SyncResponse, _Mapping]] = ..., large: _Optional[int] = ..., leader: _Optional[str] = ..., keep_ms: _Optional[_Iterable[int]] = ...) -> None: ...

class CompleteLeaseRequest(_message.Message):
    __slots__ = ("key", "lease_id", "value", "ttl", "expires_at", "stale_while_revalidate", "stale_if_error", "tags", "content_type", "request_id", "not_found", "unstorable_reason", "no_default_stale_window")
    KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    STALE_WHILE_REVALIDATE_FIELD_NUMBER: _ClassVar[int]
    STALE_IF_ERROR_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    CONTENT_TYPE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    NOT_FOUND_FIELD_NUMBER: _ClassVar[int]
    UNSTORABLE_REASON_FIELD_NUMBER: _ClassVar[int]
    NO_DEFAULT_STALE_WINDOW_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    lease_id: int
    value: bytes
    ttl: _duration_pb2.Duration
    expires_at: _timestamp_pb2.Timestamp
    stale_while_revalidate: _duration_pb2.Duration
    stale_if_error: _duration_pb2.Duration
    tags: _containers.RepeatedScalarFieldContainer[str]
    content_type: str
    request_id: RequestId
    not_found: LeaseNotFound
    unstorable_reason: str
    no_default_stale_window: bool
    def __init__(self, key: _Optional[bytes] = ..., lease_id: _Optional[int] = ..., value: _Optional[bytes] = ..., ttl: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., expires_at: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., stale_while_revalidate: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., stale_if_error: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., tags: _Optional[_Iterable[str]] = ..., content_type: _Optional[str] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ..., not_found: _Optional[_Union[LeaseNotFound, _Mapping]] = ..., unstorable_reason: _Optional[str] = ..., no_default_stale_window: bool = ...) -> None: ...

class LeaseNotFound(_message.Message):
    __slots__ = ("ttl",)
    TTL_FIELD_NUMBER: _ClassVar[int]
    ttl: _duration_pb2.Duration
    def __init__(self, ttl: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class CompleteLeaseResponse(_message.Message):
    __slots__ = ("version", "replica", "token", "stale")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    version: int
    replica: Replica
    token: bytes
    stale: bool
    def __init__(self, version: _Optional[int] = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ..., stale: bool = ...) -> None: ...

class AbandonLeaseRequest(_message.Message):
    __slots__ = ("key", "lease_id", "failed", "retry_after", "request_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    lease_id: int
    failed: bool
    retry_after: _duration_pb2.Duration
    request_id: RequestId
    def __init__(self, key: _Optional[bytes] = ..., lease_id: _Optional[int] = ..., failed: bool = ..., retry_after: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ...) -> None: ...

class AbandonLeaseResponse(_message.Message):
    __slots__ = ("existed", "replica", "token", "stale", "backoff_ms")
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    BACKOFF_MS_FIELD_NUMBER: _ClassVar[int]
    existed: bool
    replica: Replica
    token: bytes
    stale: bool
    backoff_ms: int
    def __init__(self, existed: bool = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ..., stale: bool = ..., backoff_ms: _Optional[int] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("key", "tag", "prefix", "all", "request_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    tag: str
    prefix: bytes
    all: bool
    request_id: RequestId
    def __init__(self, key: _Optional[bytes] = ..., tag: _Optional[str] = ..., prefix: _Optional[bytes] = ..., all: bool = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("existed", "replica", "token")
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    existed: bool
    replica: Replica
    token: bytes
    def __init__(self, existed: bool = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ...) -> None: ...

class InvalidateRequest(_message.Message):
    __slots__ = ("key", "tag", "prefix", "all", "request_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    tag: str
    prefix: bytes
    all: bool
    request_id: RequestId
    def __init__(self, key: _Optional[bytes] = ..., tag: _Optional[str] = ..., prefix: _Optional[bytes] = ..., all: bool = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ...) -> None: ...

class InvalidateResponse(_message.Message):
    __slots__ = ("existed", "replica", "token")
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    existed: bool
    replica: Replica
    token: bytes
    def __init__(self, existed: bool = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ...) -> None: ...

class RefreshRequest(_message.Message):
    __slots__ = ("key", "tag", "prefix", "all", "wait")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    tag: str
    prefix: bytes
    all: bool
    wait: bool
    def __init__(self, key: _Optional[bytes] = ..., tag: _Optional[str] = ..., prefix: _Optional[bytes] = ..., all: bool = ..., wait: bool = ...) -> None: ...

class RefreshResponse(_message.Message):
    __slots__ = ("keys", "refreshed", "failed", "last_error", "replica", "token")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    REFRESHED_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    LAST_ERROR_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    keys: int
    refreshed: int
    failed: int
    last_error: LastError
    replica: Replica
    token: bytes
    def __init__(self, keys: _Optional[int] = ..., refreshed: _Optional[int] = ..., failed: _Optional[int] = ..., last_error: _Optional[_Union[LastError, _Mapping]] = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ...) -> None: ...

class InspectRequest(_message.Message):
    __slots__ = ("key", "consistency", "token", "max_staleness", "on_behind")
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_FIELD_NUMBER: _ClassVar[int]
    ON_BEHIND_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    consistency: Consistency
    token: bytes
    max_staleness: _duration_pb2.Duration
    on_behind: OnBehind
    def __init__(self, key: _Optional[bytes] = ..., consistency: _Optional[_Union[Consistency, str]] = ..., token: _Optional[bytes] = ..., max_staleness: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., on_behind: _Optional[_Union[OnBehind, str]] = ...) -> None: ...

class InspectResponse(_message.Message):
    __slots__ = ("answer", "replica", "token", "why", "shard", "slot", "now", "entry", "tombstone_revision", "policy", "forecast")
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    NOW_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    TOMBSTONE_REVISION_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    FORECAST_FIELD_NUMBER: _ClassVar[int]
    answer: Answer
    replica: Replica
    token: bytes
    why: _containers.RepeatedScalarFieldContainer[str]
    shard: int
    slot: int
    now: _timestamp_pb2.Timestamp
    entry: StoredEntry
    tombstone_revision: int
    policy: MatchedPolicy
    forecast: RefreshForecast
    def __init__(self, answer: _Optional[_Union[Answer, _Mapping]] = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ..., why: _Optional[_Iterable[str]] = ..., shard: _Optional[int] = ..., slot: _Optional[int] = ..., now: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., entry: _Optional[_Union[StoredEntry, _Mapping]] = ..., tombstone_revision: _Optional[int] = ..., policy: _Optional[_Union[MatchedPolicy, _Mapping]] = ..., forecast: _Optional[_Union[RefreshForecast, _Mapping]] = ...) -> None: ...

class RefreshForecast(_message.Message):
    __slots__ = ("reads_per_hour", "last_read", "will_refresh", "reason", "from_leader")
    READS_PER_HOUR_FIELD_NUMBER: _ClassVar[int]
    LAST_READ_FIELD_NUMBER: _ClassVar[int]
    WILL_REFRESH_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    FROM_LEADER_FIELD_NUMBER: _ClassVar[int]
    reads_per_hour: int
    last_read: _timestamp_pb2.Timestamp
    will_refresh: bool
    reason: str
    from_leader: bool
    def __init__(self, reads_per_hour: _Optional[int] = ..., last_read: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., will_refresh: bool = ..., reason: _Optional[str] = ..., from_leader: bool = ...) -> None: ...

class StoredEntry(_message.Message):
    __slots__ = ("version", "changed", "origin", "size_bytes", "tags", "fetched_at", "refresh_at", "fresh_until", "stale_until", "expires_at", "content_hash", "in_memory", "etag", "last_modified", "kept_until", "fetched_by")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    FETCHED_AT_FIELD_NUMBER: _ClassVar[int]
    REFRESH_AT_FIELD_NUMBER: _ClassVar[int]
    FRESH_UNTIL_FIELD_NUMBER: _ClassVar[int]
    STALE_UNTIL_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    CONTENT_HASH_FIELD_NUMBER: _ClassVar[int]
    IN_MEMORY_FIELD_NUMBER: _ClassVar[int]
    ETAG_FIELD_NUMBER: _ClassVar[int]
    LAST_MODIFIED_FIELD_NUMBER: _ClassVar[int]
    KEPT_UNTIL_FIELD_NUMBER: _ClassVar[int]
    FETCHED_BY_FIELD_NUMBER: _ClassVar[int]
    version: int
    changed: int
    origin: Origin
    size_bytes: int
    tags: _containers.RepeatedScalarFieldContainer[str]
    fetched_at: _timestamp_pb2.Timestamp
    refresh_at: _timestamp_pb2.Timestamp
    fresh_until: _timestamp_pb2.Timestamp
    stale_until: _timestamp_pb2.Timestamp
    expires_at: _timestamp_pb2.Timestamp
    content_hash: int
    in_memory: bool
    etag: str
    last_modified: str
    kept_until: _timestamp_pb2.Timestamp
    fetched_by: int
    def __init__(self, version: _Optional[int] = ..., changed: _Optional[int] = ..., origin: _Optional[_Union[Origin, str]] = ..., size_bytes: _Optional[int] = ..., tags: _Optional[_Iterable[str]] = ..., fetched_at: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., refresh_at: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., fresh_until: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., stale_until: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., expires_at: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., content_hash: _Optional[int] = ..., in_memory: bool = ..., etag: _Optional[str] = ..., last_modified: _Optional[str] = ..., kept_until: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., fetched_by: _Optional[int] = ...) -> None: ...

class MatchedPolicy(_message.Message):
    __slots__ = ("match", "captures", "upstream")
    MATCH_FIELD_NUMBER: _ClassVar[int]
    CAPTURES_FIELD_NUMBER: _ClassVar[int]
    UPSTREAM_FIELD_NUMBER: _ClassVar[int]
    match: str
    captures: _containers.RepeatedScalarFieldContainer[str]
    upstream: str
    def __init__(self, match: _Optional[str] = ..., captures: _Optional[_Iterable[str]] = ..., upstream: _Optional[str] = ...) -> None: ...

class ScanRequest(_message.Message):
    __slots__ = ("prefix", "limit", "cursor", "keys_only", "consistency", "token", "max_staleness", "on_behind", "with_entries")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_FIELD_NUMBER: _ClassVar[int]
    ON_BEHIND_FIELD_NUMBER: _ClassVar[int]
    WITH_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    limit: int
    cursor: bytes
    keys_only: bool
    consistency: Consistency
    token: bytes
    max_staleness: _duration_pb2.Duration
    on_behind: OnBehind
    with_entries: bool
    def __init__(self, prefix: _Optional[bytes] = ..., limit: _Optional[int] = ..., cursor: _Optional[bytes] = ..., keys_only: bool = ..., consistency: _Optional[_Union[Consistency, str]] = ..., token: _Optional[bytes] = ..., max_staleness: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., on_behind: _Optional[_Union[OnBehind, str]] = ..., with_entries: bool = ...) -> None: ...

class ScanResponse(_message.Message):
    __slots__ = ("entries", "next_cursor", "replica", "token")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    NEXT_CURSOR_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[ScanEntry]
    next_cursor: bytes
    replica: Replica
    token: bytes
    def __init__(self, entries: _Optional[_Iterable[_Union[ScanEntry, _Mapping]]] = ..., next_cursor: _Optional[bytes] = ..., replica: _Optional[_Union[Replica, _Mapping]] = ..., token: _Optional[bytes] = ...) -> None: ...

class ScanEntry(_message.Message):
    __slots__ = ("key", "answer", "entry")
    KEY_FIELD_NUMBER: _ClassVar[int]
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    answer: Answer
    entry: StoredEntry
    def __init__(self, key: _Optional[bytes] = ..., answer: _Optional[_Union[Answer, _Mapping]] = ..., entry: _Optional[_Union[StoredEntry, _Mapping]] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("key", "tag", "prefix", "all", "token", "first_state", "with_values", "progress_interval")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    FIRST_STATE_FIELD_NUMBER: _ClassVar[int]
    WITH_VALUES_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_INTERVAL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    tag: str
    prefix: bytes
    all: bool
    token: bytes
    first_state: bool
    with_values: bool
    progress_interval: _duration_pb2.Duration
    def __init__(self, key: _Optional[bytes] = ..., tag: _Optional[str] = ..., prefix: _Optional[bytes] = ..., all: bool = ..., token: _Optional[bytes] = ..., first_state: bool = ..., with_values: bool = ..., progress_interval: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("events", "token", "replica")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[WatchEvent]
    token: bytes
    replica: Replica
    def __init__(self, events: _Optional[_Iterable[_Union[WatchEvent, _Mapping]]] = ..., token: _Optional[bytes] = ..., replica: _Optional[_Union[Replica, _Mapping]] = ...) -> None: ...

class WatchEvent(_message.Message):
    __slots__ = ("cause", "key", "tag", "prefix", "all", "shard", "revision", "at", "removed", "answer", "tags")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    cause: ChangeCause
    key: bytes
    tag: str
    prefix: bytes
    all: bool
    shard: int
    revision: int
    at: _timestamp_pb2.Timestamp
    removed: bool
    answer: Answer
    tags: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cause: _Optional[_Union[ChangeCause, str]] = ..., key: _Optional[bytes] = ..., tag: _Optional[str] = ..., prefix: _Optional[bytes] = ..., all: bool = ..., shard: _Optional[int] = ..., revision: _Optional[int] = ..., at: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., removed: bool = ..., answer: _Optional[_Union[Answer, _Mapping]] = ..., tags: _Optional[_Iterable[str]] = ...) -> None: ...
