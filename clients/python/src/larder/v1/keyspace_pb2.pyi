from larder.v1 import cache_pb2 as _cache_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Policy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    POLICY_UNSPECIFIED: _ClassVar[Policy]
    POLICY_NO_EVICTION: _ClassVar[Policy]
    POLICY_ALL_KEYS: _ClassVar[Policy]
    POLICY_VOLATILE: _ClassVar[Policy]
    POLICY_VOLATILE_TTL: _ClassVar[Policy]
POLICY_UNSPECIFIED: Policy
POLICY_NO_EVICTION: Policy
POLICY_ALL_KEYS: Policy
POLICY_VOLATILE: Policy
POLICY_VOLATILE_TTL: Policy

class Keyspace(_message.Message):
    __slots__ = ("name", "cap_bytes", "effective_cap_bytes", "policy", "keys", "bytes", "evictions", "expirations", "hits", "misses", "shard", "spread", "expiring_keys")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    EFFECTIVE_CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    EVICTIONS_FIELD_NUMBER: _ClassVar[int]
    EXPIRATIONS_FIELD_NUMBER: _ClassVar[int]
    HITS_FIELD_NUMBER: _ClassVar[int]
    MISSES_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SPREAD_FIELD_NUMBER: _ClassVar[int]
    EXPIRING_KEYS_FIELD_NUMBER: _ClassVar[int]
    name: str
    cap_bytes: int
    effective_cap_bytes: int
    policy: Policy
    keys: int
    bytes: int
    evictions: int
    expirations: int
    hits: int
    misses: int
    shard: int
    spread: bool
    expiring_keys: int
    def __init__(self, name: _Optional[str] = ..., cap_bytes: _Optional[int] = ..., effective_cap_bytes: _Optional[int] = ..., policy: _Optional[_Union[Policy, str]] = ..., keys: _Optional[int] = ..., bytes: _Optional[int] = ..., evictions: _Optional[int] = ..., expirations: _Optional[int] = ..., hits: _Optional[int] = ..., misses: _Optional[int] = ..., shard: _Optional[int] = ..., spread: _Optional[bool] = ..., expiring_keys: _Optional[int] = ...) -> None: ...

class CreateKeyspaceRequest(_message.Message):
    __slots__ = ("name", "cap_bytes", "policy", "shard")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    name: str
    cap_bytes: int
    policy: Policy
    shard: int
    def __init__(self, name: _Optional[str] = ..., cap_bytes: _Optional[int] = ..., policy: _Optional[_Union[Policy, str]] = ..., shard: _Optional[int] = ...) -> None: ...

class CreateKeyspaceResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class ListKeyspacesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListKeyspacesResponse(_message.Message):
    __slots__ = ("header", "keyspaces", "unanswered")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    UNANSWERED_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    keyspaces: _containers.RepeatedCompositeFieldContainer[Keyspace]
    unanswered: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., keyspaces: _Optional[_Iterable[_Union[Keyspace, _Mapping]]] = ..., unanswered: _Optional[_Iterable[str]] = ...) -> None: ...

class SetKeyspaceRequest(_message.Message):
    __slots__ = ("name", "cap_bytes", "policy", "evict")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    EVICT_FIELD_NUMBER: _ClassVar[int]
    name: str
    cap_bytes: int
    policy: Policy
    evict: bool
    def __init__(self, name: _Optional[str] = ..., cap_bytes: _Optional[int] = ..., policy: _Optional[_Union[Policy, str]] = ..., evict: _Optional[bool] = ...) -> None: ...

class SetKeyspaceResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class DropKeyspaceRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class DropKeyspaceResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class FlushKeyspaceRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class FlushKeyspaceResponse(_message.Message):
    __slots__ = ("header", "deleted")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    deleted: int
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., deleted: _Optional[int] = ...) -> None: ...

class SampleKeysRequest(_message.Message):
    __slots__ = ("keyspace", "prefix", "duration_ms", "sizes")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    DURATION_MS_FIELD_NUMBER: _ClassVar[int]
    SIZES_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    prefix: bytes
    duration_ms: int
    sizes: bool
    def __init__(self, keyspace: _Optional[str] = ..., prefix: _Optional[bytes] = ..., duration_ms: _Optional[int] = ..., sizes: _Optional[bool] = ...) -> None: ...

class SampleKeysResponse(_message.Message):
    __slots__ = ("header", "uses", "busiest", "largest", "examined", "incomplete")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    USES_FIELD_NUMBER: _ClassVar[int]
    BUSIEST_FIELD_NUMBER: _ClassVar[int]
    LARGEST_FIELD_NUMBER: _ClassVar[int]
    EXAMINED_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    uses: int
    busiest: _containers.RepeatedCompositeFieldContainer[BusyKey]
    largest: _containers.RepeatedCompositeFieldContainer[LargeKey]
    examined: int
    incomplete: bool
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., uses: _Optional[int] = ..., busiest: _Optional[_Iterable[_Union[BusyKey, _Mapping]]] = ..., largest: _Optional[_Iterable[_Union[LargeKey, _Mapping]]] = ..., examined: _Optional[int] = ..., incomplete: _Optional[bool] = ...) -> None: ...

class BusyKey(_message.Message):
    __slots__ = ("key", "reads", "writes")
    KEY_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    reads: int
    writes: int
    def __init__(self, key: _Optional[bytes] = ..., reads: _Optional[int] = ..., writes: _Optional[int] = ...) -> None: ...

class LargeKey(_message.Message):
    __slots__ = ("key", "bytes", "type")
    KEY_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    bytes: int
    type: str
    def __init__(self, key: _Optional[bytes] = ..., bytes: _Optional[int] = ..., type: _Optional[str] = ...) -> None: ...

class GetLimitsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetLimitsResponse(_message.Message):
    __slots__ = ("header", "cap_bytes", "budget_bytes", "effective_cap_bytes", "bytes", "sessions", "session_bytes", "fixed", "memory")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    BUDGET_BYTES_FIELD_NUMBER: _ClassVar[int]
    EFFECTIVE_CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    SESSION_BYTES_FIELD_NUMBER: _ClassVar[int]
    FIXED_FIELD_NUMBER: _ClassVar[int]
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    cap_bytes: int
    budget_bytes: int
    effective_cap_bytes: int
    bytes: int
    sessions: int
    session_bytes: int
    fixed: _containers.RepeatedCompositeFieldContainer[Limit]
    memory: _containers.RepeatedCompositeFieldContainer[Limit]
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., cap_bytes: _Optional[int] = ..., budget_bytes: _Optional[int] = ..., effective_cap_bytes: _Optional[int] = ..., bytes: _Optional[int] = ..., sessions: _Optional[int] = ..., session_bytes: _Optional[int] = ..., fixed: _Optional[_Iterable[_Union[Limit, _Mapping]]] = ..., memory: _Optional[_Iterable[_Union[Limit, _Mapping]]] = ...) -> None: ...

class Limit(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: int
    def __init__(self, name: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...

class SetLimitsRequest(_message.Message):
    __slots__ = ("cap_bytes", "evict")
    CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    EVICT_FIELD_NUMBER: _ClassVar[int]
    cap_bytes: int
    evict: bool
    def __init__(self, cap_bytes: _Optional[int] = ..., evict: _Optional[bool] = ...) -> None: ...

class SetLimitsResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...
