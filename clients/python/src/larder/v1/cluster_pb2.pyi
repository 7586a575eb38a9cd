from larder.v1 import cache_pb2 as _cache_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Role(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ROLE_UNSPECIFIED: _ClassVar[Role]
    ROLE_LEADER: _ClassVar[Role]
    ROLE_FOLLOWER: _ClassVar[Role]
    ROLE_CANDIDATE: _ClassVar[Role]
    ROLE_LEARNER: _ClassVar[Role]
    ROLE_NONE: _ClassVar[Role]
ROLE_UNSPECIFIED: Role
ROLE_LEADER: Role
ROLE_FOLLOWER: Role
ROLE_CANDIDATE: Role
ROLE_LEARNER: Role
ROLE_NONE: Role

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("header", "role", "term", "leader", "last_log_index", "committed_index", "applied_index", "first_log_index", "snapshot_index", "keys", "bytes", "state_hash", "ready", "not_ready_because", "release", "feature_level", "feature_level_offered", "memory_limit_bytes", "incarnation", "boot_counter", "disk_bytes", "cap_bytes", "over_cap_bytes", "disk_hung_ms", "shard", "shards", "shard_cluster_id", "usage", "staleness_ms")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    FIRST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_INDEX_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    STATE_HASH_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    NOT_READY_BECAUSE_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_OFFERED_FIELD_NUMBER: _ClassVar[int]
    MEMORY_LIMIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    BOOT_COUNTER_FIELD_NUMBER: _ClassVar[int]
    DISK_BYTES_FIELD_NUMBER: _ClassVar[int]
    CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    OVER_CAP_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_HUNG_MS_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    SHARD_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    role: Role
    term: int
    leader: _cache_pb2.Node
    last_log_index: int
    committed_index: int
    applied_index: int
    first_log_index: int
    snapshot_index: int
    keys: int
    bytes: int
    state_hash: int
    ready: bool
    not_ready_because: _containers.RepeatedScalarFieldContainer[str]
    release: str
    feature_level: int
    feature_level_offered: int
    memory_limit_bytes: int
    incarnation: str
    boot_counter: int
    disk_bytes: int
    cap_bytes: int
    over_cap_bytes: int
    disk_hung_ms: int
    shard: int
    shards: int
    shard_cluster_id: str
    usage: Usage
    staleness_ms: int
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., role: _Optional[_Union[Role, str]] = ..., term: _Optional[int] = ..., leader: _Optional[_Union[_cache_pb2.Node, _Mapping]] = ..., last_log_index: _Optional[int] = ..., committed_index: _Optional[int] = ..., applied_index: _Optional[int] = ..., first_log_index: _Optional[int] = ..., snapshot_index: _Optional[int] = ..., keys: _Optional[int] = ..., bytes: _Optional[int] = ..., state_hash: _Optional[int] = ..., ready: _Optional[bool] = ..., not_ready_because: _Optional[_Iterable[str]] = ..., release: _Optional[str] = ..., feature_level: _Optional[int] = ..., feature_level_offered: _Optional[int] = ..., memory_limit_bytes: _Optional[int] = ..., incarnation: _Optional[str] = ..., boot_counter: _Optional[int] = ..., disk_bytes: _Optional[int] = ..., cap_bytes: _Optional[int] = ..., over_cap_bytes: _Optional[int] = ..., disk_hung_ms: _Optional[int] = ..., shard: _Optional[int] = ..., shards: _Optional[int] = ..., shard_cluster_id: _Optional[str] = ..., usage: _Optional[_Union[Usage, _Mapping]] = ..., staleness_ms: _Optional[int] = ...) -> None: ...

class Usage(_message.Message):
    __slots__ = ("cpu_us", "cpus", "syncs", "sync_us", "entries", "commands")
    CPU_US_FIELD_NUMBER: _ClassVar[int]
    CPUS_FIELD_NUMBER: _ClassVar[int]
    SYNCS_FIELD_NUMBER: _ClassVar[int]
    SYNC_US_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    cpu_us: int
    cpus: int
    syncs: int
    sync_us: int
    entries: int
    commands: int
    def __init__(self, cpu_us: _Optional[int] = ..., cpus: _Optional[int] = ..., syncs: _Optional[int] = ..., sync_us: _Optional[int] = ..., entries: _Optional[int] = ..., commands: _Optional[int] = ...) -> None: ...

class MembersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MembersResponse(_message.Message):
    __slots__ = ("header", "members")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    members: _containers.RepeatedCompositeFieldContainer[Member]
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ...) -> None: ...

class Member(_message.Message):
    __slots__ = ("node", "voter", "leader", "peer_address", "client_address", "matched_index", "last_ip", "read_replica")
    NODE_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    PEER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    MATCHED_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_IP_FIELD_NUMBER: _ClassVar[int]
    READ_REPLICA_FIELD_NUMBER: _ClassVar[int]
    node: _cache_pb2.Node
    voter: bool
    leader: bool
    peer_address: str
    client_address: str
    matched_index: int
    last_ip: str
    read_replica: bool
    def __init__(self, node: _Optional[_Union[_cache_pb2.Node, _Mapping]] = ..., voter: _Optional[bool] = ..., leader: _Optional[bool] = ..., peer_address: _Optional[str] = ..., client_address: _Optional[str] = ..., matched_index: _Optional[int] = ..., last_ip: _Optional[str] = ..., read_replica: _Optional[bool] = ...) -> None: ...

class TransferLeaderRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class TransferLeaderResponse(_message.Message):
    __slots__ = ("header", "leader")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    leader: _cache_pb2.Node
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., leader: _Optional[_Union[_cache_pb2.Node, _Mapping]] = ...) -> None: ...

class RetireMemberRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class RetireMemberResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class PromoteMemberRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class PromoteMemberResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class LeaveRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LeaveResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class RecoverRequest(_message.Message):
    __slots__ = ("cluster_id",)
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    def __init__(self, cluster_id: _Optional[str] = ...) -> None: ...

class RecoverResponse(_message.Message):
    __slots__ = ("header", "cluster_id", "revision", "keys", "last_log_index")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    cluster_id: str
    revision: int
    keys: int
    last_log_index: int
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., cluster_id: _Optional[str] = ..., revision: _Optional[int] = ..., keys: _Optional[int] = ..., last_log_index: _Optional[int] = ...) -> None: ...

class PlanRecoveryRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PlanRecoveryResponse(_message.Message):
    __slots__ = ("header", "keys", "empty_keyspaces", "silent_shards", "empty_partitions")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    EMPTY_KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    SILENT_SHARDS_FIELD_NUMBER: _ClassVar[int]
    EMPTY_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    keys: int
    empty_keyspaces: _containers.RepeatedScalarFieldContainer[str]
    silent_shards: _containers.RepeatedScalarFieldContainer[int]
    empty_partitions: _containers.RepeatedCompositeFieldContainer[EmptyPartitions]
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., keys: _Optional[int] = ..., empty_keyspaces: _Optional[_Iterable[str]] = ..., silent_shards: _Optional[_Iterable[int]] = ..., empty_partitions: _Optional[_Iterable[_Union[EmptyPartitions, _Mapping]]] = ...) -> None: ...

class EmptyPartitions(_message.Message):
    __slots__ = ("keyspace", "partitions")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    partitions: bytes
    def __init__(self, keyspace: _Optional[str] = ..., partitions: _Optional[bytes] = ...) -> None: ...

class FinishUpgradeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class FinishUpgradeResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class ListSessionsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListSessionsResponse(_message.Message):
    __slots__ = ("header", "sessions")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    sessions: _containers.RepeatedCompositeFieldContainer[OpenSession]
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., sessions: _Optional[_Iterable[_Union[OpenSession, _Mapping]]] = ...) -> None: ...

class OpenSession(_message.Message):
    __slots__ = ("session", "idle_ms", "expires_ms", "outcomes", "bytes", "role", "address")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    IDLE_MS_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    session: int
    idle_ms: int
    expires_ms: int
    outcomes: int
    bytes: int
    role: str
    address: str
    def __init__(self, session: _Optional[int] = ..., idle_ms: _Optional[int] = ..., expires_ms: _Optional[int] = ..., outcomes: _Optional[int] = ..., bytes: _Optional[int] = ..., role: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class CloseSessionsRequest(_message.Message):
    __slots__ = ("sessions",)
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    sessions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, sessions: _Optional[_Iterable[int]] = ...) -> None: ...

class CloseSessionsResponse(_message.Message):
    __slots__ = ("header", "closed")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    closed: int
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., closed: _Optional[int] = ...) -> None: ...

class EventsRequest(_message.Message):
    __slots__ = ("since_ms", "follow", "all_members", "after")
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    ALL_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    since_ms: int
    follow: bool
    all_members: bool
    after: _containers.RepeatedCompositeFieldContainer[EventPosition]
    def __init__(self, since_ms: _Optional[int] = ..., follow: _Optional[bool] = ..., all_members: _Optional[bool] = ..., after: _Optional[_Iterable[_Union[EventPosition, _Mapping]]] = ...) -> None: ...

class EventPosition(_message.Message):
    __slots__ = ("node", "sequence")
    NODE_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    node: str
    sequence: int
    def __init__(self, node: _Optional[str] = ..., sequence: _Optional[int] = ...) -> None: ...

class EventsResponse(_message.Message):
    __slots__ = ("header", "events", "unanswered")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    UNANSWERED_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    events: _containers.RepeatedCompositeFieldContainer[Event]
    unanswered: _containers.RepeatedCompositeFieldContainer[UnansweredMember]
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., unanswered: _Optional[_Iterable[_Union[UnansweredMember, _Mapping]]] = ...) -> None: ...

class BackupRequest(_message.Message):
    __slots__ = ("head_only", "without_shards", "local", "before_revision")
    HEAD_ONLY_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_SHARDS_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    BEFORE_REVISION_FIELD_NUMBER: _ClassVar[int]
    head_only: bool
    without_shards: _containers.RepeatedScalarFieldContainer[int]
    local: bool
    before_revision: int
    def __init__(self, head_only: _Optional[bool] = ..., without_shards: _Optional[_Iterable[int]] = ..., local: _Optional[bool] = ..., before_revision: _Optional[int] = ...) -> None: ...

class BackupResponse(_message.Message):
    __slots__ = ("header", "data")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    data: bytes
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., data: _Optional[bytes] = ...) -> None: ...

class RaiseRevisionRequest(_message.Message):
    __slots__ = ("revision",)
    REVISION_FIELD_NUMBER: _ClassVar[int]
    revision: int
    def __init__(self, revision: _Optional[int] = ...) -> None: ...

class RaiseRevisionResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class DigestRequest(_message.Message):
    __slots__ = ("clock_ms",)
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    clock_ms: int
    def __init__(self, clock_ms: _Optional[int] = ...) -> None: ...

class DigestResponse(_message.Message):
    __slots__ = ("header", "index", "digest")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    index: int
    digest: int
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., index: _Optional[int] = ..., digest: _Optional[int] = ...) -> None: ...

class UnansweredMember(_message.Message):
    __slots__ = ("node", "message")
    NODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    node: str
    message: str
    def __init__(self, node: _Optional[str] = ..., message: _Optional[str] = ...) -> None: ...

class Event(_message.Message):
    __slots__ = ("time_ms", "node", "incarnation", "boot_counter", "sequence", "kind", "message", "details")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    BOOT_COUNTER_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    node: str
    incarnation: str
    boot_counter: int
    sequence: int
    kind: str
    message: str
    details: str
    def __init__(self, time_ms: _Optional[int] = ..., node: _Optional[str] = ..., incarnation: _Optional[str] = ..., boot_counter: _Optional[int] = ..., sequence: _Optional[int] = ..., kind: _Optional[str] = ..., message: _Optional[str] = ..., details: _Optional[str] = ...) -> None: ...
