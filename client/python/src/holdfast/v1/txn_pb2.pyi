from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from holdfast.v1 import cache_pb2 as _cache_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class OnError(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ON_ERROR_UNSPECIFIED: _ClassVar[OnError]
    ON_ERROR_ABORT: _ClassVar[OnError]
    ON_ERROR_CONTINUE: _ClassVar[OnError]
ON_ERROR_UNSPECIFIED: OnError
ON_ERROR_ABORT: OnError
ON_ERROR_CONTINUE: OnError

class TxnRequest(_message.Message):
    __slots__ = ("compare", "then", "otherwise", "on_error", "request_id")
    COMPARE_FIELD_NUMBER: _ClassVar[int]
    THEN_FIELD_NUMBER: _ClassVar[int]
    OTHERWISE_FIELD_NUMBER: _ClassVar[int]
    ON_ERROR_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    compare: _containers.RepeatedCompositeFieldContainer[TxnCompare]
    then: _containers.RepeatedCompositeFieldContainer[TxnOp]
    otherwise: _containers.RepeatedCompositeFieldContainer[TxnOp]
    on_error: OnError
    request_id: _cache_pb2.RequestId
    def __init__(self, compare: _Optional[_Iterable[_Union[TxnCompare, _Mapping]]] = ..., then: _Optional[_Iterable[_Union[TxnOp, _Mapping]]] = ..., otherwise: _Optional[_Iterable[_Union[TxnOp, _Mapping]]] = ..., on_error: _Optional[_Union[OnError, str]] = ..., request_id: _Optional[_Union[_cache_pb2.RequestId, _Mapping]] = ...) -> None: ...

class TxnCompare(_message.Message):
    __slots__ = ("key", "version_equals", "version_not_equals", "version_less", "version_greater", "value_equals", "exists", "unchanged_since")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_EQUALS_FIELD_NUMBER: _ClassVar[int]
    VERSION_NOT_EQUALS_FIELD_NUMBER: _ClassVar[int]
    VERSION_LESS_FIELD_NUMBER: _ClassVar[int]
    VERSION_GREATER_FIELD_NUMBER: _ClassVar[int]
    VALUE_EQUALS_FIELD_NUMBER: _ClassVar[int]
    EXISTS_FIELD_NUMBER: _ClassVar[int]
    UNCHANGED_SINCE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    version_equals: int
    version_not_equals: int
    version_less: int
    version_greater: int
    value_equals: bytes
    exists: bool
    unchanged_since: int
    def __init__(self, key: _Optional[bytes] = ..., version_equals: _Optional[int] = ..., version_not_equals: _Optional[int] = ..., version_less: _Optional[int] = ..., version_greater: _Optional[int] = ..., value_equals: _Optional[bytes] = ..., exists: bool = ..., unchanged_since: _Optional[int] = ...) -> None: ...

class TxnOp(_message.Message):
    __slots__ = ("get", "set", "delete", "invalidate", "touch", "add", "append")
    GET_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    INVALIDATE_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    APPEND_FIELD_NUMBER: _ClassVar[int]
    get: TxnGet
    set: TxnSet
    delete: TxnDelete
    invalidate: TxnInvalidate
    touch: TxnTouch
    add: TxnAdd
    append: TxnAppend
    def __init__(self, get: _Optional[_Union[TxnGet, _Mapping]] = ..., set: _Optional[_Union[TxnSet, _Mapping]] = ..., delete: _Optional[_Union[TxnDelete, _Mapping]] = ..., invalidate: _Optional[_Union[TxnInvalidate, _Mapping]] = ..., touch: _Optional[_Union[TxnTouch, _Mapping]] = ..., add: _Optional[_Union[TxnAdd, _Mapping]] = ..., append: _Optional[_Union[TxnAppend, _Mapping]] = ...) -> None: ...

class TxnGet(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class TxnSet(_message.Message):
    __slots__ = ("key", "value", "ttl", "expires_at", "stale_while_revalidate", "stale_if_error", "tags", "content_type", "if_absent", "if_present", "keep_ttl")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    STALE_WHILE_REVALIDATE_FIELD_NUMBER: _ClassVar[int]
    STALE_IF_ERROR_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    CONTENT_TYPE_FIELD_NUMBER: _ClassVar[int]
    IF_ABSENT_FIELD_NUMBER: _ClassVar[int]
    IF_PRESENT_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    ttl: _duration_pb2.Duration
    expires_at: _timestamp_pb2.Timestamp
    stale_while_revalidate: _duration_pb2.Duration
    stale_if_error: _duration_pb2.Duration
    tags: _containers.RepeatedScalarFieldContainer[str]
    content_type: str
    if_absent: bool
    if_present: bool
    keep_ttl: bool
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., expires_at: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., stale_while_revalidate: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., stale_if_error: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., tags: _Optional[_Iterable[str]] = ..., content_type: _Optional[str] = ..., if_absent: bool = ..., if_present: bool = ..., keep_ttl: bool = ...) -> None: ...

class TxnDelete(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class TxnInvalidate(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class TxnTouch(_message.Message):
    __slots__ = ("key", "ttl", "expires_at", "stale_while_revalidate", "stale_if_error")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    STALE_WHILE_REVALIDATE_FIELD_NUMBER: _ClassVar[int]
    STALE_IF_ERROR_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    ttl: _duration_pb2.Duration
    expires_at: _timestamp_pb2.Timestamp
    stale_while_revalidate: _duration_pb2.Duration
    stale_if_error: _duration_pb2.Duration
    def __init__(self, key: _Optional[bytes] = ..., ttl: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., expires_at: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., stale_while_revalidate: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., stale_if_error: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class TxnAdd(_message.Message):
    __slots__ = ("key", "delta", "ttl")
    KEY_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    delta: int
    ttl: _duration_pb2.Duration
    def __init__(self, key: _Optional[bytes] = ..., delta: _Optional[int] = ..., ttl: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class TxnAppend(_message.Message):
    __slots__ = ("key", "value", "ttl")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    ttl: _duration_pb2.Duration
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class TxnResponse(_message.Message):
    __slots__ = ("succeeded", "results", "revision", "results_dropped", "replica", "token")
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    RESULTS_DROPPED_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    succeeded: bool
    results: _containers.RepeatedCompositeFieldContainer[TxnResult]
    revision: int
    results_dropped: bool
    replica: _cache_pb2.Replica
    token: bytes
    def __init__(self, succeeded: bool = ..., results: _Optional[_Iterable[_Union[TxnResult, _Mapping]]] = ..., revision: _Optional[int] = ..., results_dropped: bool = ..., replica: _Optional[_Union[_cache_pb2.Replica, _Mapping]] = ..., token: _Optional[bytes] = ...) -> None: ...

class TxnResult(_message.Message):
    __slots__ = ("error", "existed", "written", "answer", "number")
    ERROR_FIELD_NUMBER: _ClassVar[int]
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    error: _cache_pb2.KeyError
    existed: bool
    written: bool
    answer: _cache_pb2.Answer
    number: int
    def __init__(self, error: _Optional[_Union[_cache_pb2.KeyError, _Mapping]] = ..., existed: bool = ..., written: bool = ..., answer: _Optional[_Union[_cache_pb2.Answer, _Mapping]] = ..., number: _Optional[int] = ...) -> None: ...

class IncrRequest(_message.Message):
    __slots__ = ("key", "delta", "ttl", "request_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    delta: int
    ttl: _duration_pb2.Duration
    request_id: _cache_pb2.RequestId
    def __init__(self, key: _Optional[bytes] = ..., delta: _Optional[int] = ..., ttl: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., request_id: _Optional[_Union[_cache_pb2.RequestId, _Mapping]] = ...) -> None: ...

class IncrResponse(_message.Message):
    __slots__ = ("value", "version", "replica", "token")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    value: int
    version: int
    replica: _cache_pb2.Replica
    token: bytes
    def __init__(self, value: _Optional[int] = ..., version: _Optional[int] = ..., replica: _Optional[_Union[_cache_pb2.Replica, _Mapping]] = ..., token: _Optional[bytes] = ...) -> None: ...

class AtomicGetRequest(_message.Message):
    __slots__ = ("keys", "consistency", "token", "max_staleness", "on_behind")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_FIELD_NUMBER: _ClassVar[int]
    ON_BEHIND_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    consistency: _cache_pb2.Consistency
    token: bytes
    max_staleness: _duration_pb2.Duration
    on_behind: _cache_pb2.OnBehind
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., consistency: _Optional[_Union[_cache_pb2.Consistency, str]] = ..., token: _Optional[bytes] = ..., max_staleness: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., on_behind: _Optional[_Union[_cache_pb2.OnBehind, str]] = ...) -> None: ...

class AtomicGetResponse(_message.Message):
    __slots__ = ("answers", "replica", "token")
    ANSWERS_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    answers: _containers.RepeatedCompositeFieldContainer[_cache_pb2.Answer]
    replica: _cache_pb2.Replica
    token: bytes
    def __init__(self, answers: _Optional[_Iterable[_Union[_cache_pb2.Answer, _Mapping]]] = ..., replica: _Optional[_Union[_cache_pb2.Replica, _Mapping]] = ..., token: _Optional[bytes] = ...) -> None: ...
