from larder.v1 import cache_pb2 as _cache_pb2
from larder.v1 import cluster_pb2 as _cluster_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ListShardsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListShardsResponse(_message.Message):
    __slots__ = ("header", "shards", "spread")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    SPREAD_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    shards: _containers.RepeatedCompositeFieldContainer[Shard]
    spread: _containers.RepeatedCompositeFieldContainer[SpreadProgress]
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., shards: _Optional[_Iterable[_Union[Shard, _Mapping]]] = ..., spread: _Optional[_Iterable[_Union[SpreadProgress, _Mapping]]] = ...) -> None: ...

class Shard(_message.Message):
    __slots__ = ("number", "cluster_id", "problem", "answers", "members", "bytes", "cap_bytes", "available_bytes", "keyspaces", "silent_members", "draining", "waiting", "missing_keyspaces")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    ANSWERS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    AVAILABLE_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    SILENT_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    DRAINING_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    MISSING_KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    number: int
    cluster_id: str
    problem: str
    answers: bool
    members: _containers.RepeatedCompositeFieldContainer[_cluster_pb2.Member]
    bytes: int
    cap_bytes: int
    available_bytes: int
    keyspaces: _containers.RepeatedCompositeFieldContainer[PlacedKeyspace]
    silent_members: _containers.RepeatedScalarFieldContainer[str]
    draining: bool
    waiting: str
    missing_keyspaces: _containers.RepeatedCompositeFieldContainer[MissingKeyspace]
    def __init__(self, number: _Optional[int] = ..., cluster_id: _Optional[str] = ..., problem: _Optional[str] = ..., answers: _Optional[bool] = ..., members: _Optional[_Iterable[_Union[_cluster_pb2.Member, _Mapping]]] = ..., bytes: _Optional[int] = ..., cap_bytes: _Optional[int] = ..., available_bytes: _Optional[int] = ..., keyspaces: _Optional[_Iterable[_Union[PlacedKeyspace, _Mapping]]] = ..., silent_members: _Optional[_Iterable[str]] = ..., draining: _Optional[bool] = ..., waiting: _Optional[str] = ..., missing_keyspaces: _Optional[_Iterable[_Union[MissingKeyspace, _Mapping]]] = ...) -> None: ...

class MissingKeyspace(_message.Message):
    __slots__ = ("name", "reason", "not_spread")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    NOT_SPREAD_FIELD_NUMBER: _ClassVar[int]
    name: str
    reason: str
    not_spread: bool
    def __init__(self, name: _Optional[str] = ..., reason: _Optional[str] = ..., not_spread: _Optional[bool] = ...) -> None: ...

class PlacedKeyspace(_message.Message):
    __slots__ = ("name", "keys", "bytes", "cap_bytes", "moving", "partitions", "moves_left", "effective_cap_bytes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    MOVING_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    MOVES_LEFT_FIELD_NUMBER: _ClassVar[int]
    EFFECTIVE_CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    name: str
    keys: int
    bytes: int
    cap_bytes: int
    moving: KeyspaceMove
    partitions: bytes
    moves_left: int
    effective_cap_bytes: int
    def __init__(self, name: _Optional[str] = ..., keys: _Optional[int] = ..., bytes: _Optional[int] = ..., cap_bytes: _Optional[int] = ..., moving: _Optional[_Union[KeyspaceMove, _Mapping]] = ..., partitions: _Optional[bytes] = ..., moves_left: _Optional[int] = ..., effective_cap_bytes: _Optional[int] = ...) -> None: ...

class SpreadProgress(_message.Message):
    __slots__ = ("name", "done", "undivided_keys", "moves_left", "waiting", "active_shards", "gathers_at", "split_multi")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    UNDIVIDED_KEYS_FIELD_NUMBER: _ClassVar[int]
    MOVES_LEFT_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_SHARDS_FIELD_NUMBER: _ClassVar[int]
    GATHERS_AT_FIELD_NUMBER: _ClassVar[int]
    SPLIT_MULTI_FIELD_NUMBER: _ClassVar[int]
    name: str
    done: bool
    undivided_keys: int
    moves_left: int
    waiting: str
    active_shards: int
    gathers_at: int
    split_multi: bool
    def __init__(self, name: _Optional[str] = ..., done: _Optional[bool] = ..., undivided_keys: _Optional[int] = ..., moves_left: _Optional[int] = ..., waiting: _Optional[str] = ..., active_shards: _Optional[int] = ..., gathers_at: _Optional[int] = ..., split_multi: _Optional[bool] = ...) -> None: ...

class KeyspaceMove(_message.Message):
    __slots__ = ("target", "copied_bytes", "frozen", "waiting", "stalled")
    TARGET_FIELD_NUMBER: _ClassVar[int]
    COPIED_BYTES_FIELD_NUMBER: _ClassVar[int]
    FROZEN_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    STALLED_FIELD_NUMBER: _ClassVar[int]
    target: int
    copied_bytes: int
    frozen: bool
    waiting: str
    stalled: bool
    def __init__(self, target: _Optional[int] = ..., copied_bytes: _Optional[int] = ..., frozen: _Optional[bool] = ..., waiting: _Optional[str] = ..., stalled: _Optional[bool] = ...) -> None: ...

class MoveKeyspaceRequest(_message.Message):
    __slots__ = ("name", "shard", "cancel")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    name: str
    shard: int
    cancel: bool
    def __init__(self, name: _Optional[str] = ..., shard: _Optional[int] = ..., cancel: _Optional[bool] = ...) -> None: ...

class MoveKeyspaceResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class SpreadKeyspaceRequest(_message.Message):
    __slots__ = ("name", "force", "split_multi")
    NAME_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    SPLIT_MULTI_FIELD_NUMBER: _ClassVar[int]
    name: str
    force: bool
    split_multi: bool
    def __init__(self, name: _Optional[str] = ..., force: _Optional[bool] = ..., split_multi: _Optional[bool] = ...) -> None: ...

class SpreadKeyspaceResponse(_message.Message):
    __slots__ = ("header", "progress")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    progress: SpreadProgress
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., progress: _Optional[_Union[SpreadProgress, _Mapping]] = ...) -> None: ...
