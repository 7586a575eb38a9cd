from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Consistency(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONSISTENCY_UNSPECIFIED: _ClassVar[Consistency]
    CONSISTENCY_LINEARIZABLE: _ClassVar[Consistency]
    CONSISTENCY_LEASE: _ClassVar[Consistency]
    CONSISTENCY_LOCAL: _ClassVar[Consistency]

class ElementsType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ELEMENTS_TYPE_UNSPECIFIED: _ClassVar[ElementsType]
    ELEMENTS_TYPE_SET: _ClassVar[ElementsType]
    ELEMENTS_TYPE_SORTED_SET: _ClassVar[ElementsType]
    ELEMENTS_TYPE_LIST: _ClassVar[ElementsType]
    ELEMENTS_TYPE_HASH: _ClassVar[ElementsType]
    ELEMENTS_TYPE_STREAM: _ClassVar[ElementsType]

class Relation(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RELATION_UNSPECIFIED: _ClassVar[Relation]
    RELATION_EQUAL: _ClassVar[Relation]
    RELATION_NOT_EQUAL: _ClassVar[Relation]
    RELATION_LESS: _ClassVar[Relation]
    RELATION_GREATER: _ClassVar[Relation]

class ChangeReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CHANGE_REASON_UNSPECIFIED: _ClassVar[ChangeReason]
    CHANGE_REASON_PRESENT: _ClassVar[ChangeReason]
    CHANGE_REASON_SET: _ClassVar[ChangeReason]
    CHANGE_REASON_TOUCHED: _ClassVar[ChangeReason]
    CHANGE_REASON_DELETED: _ClassVar[ChangeReason]
    CHANGE_REASON_EXPIRED: _ClassVar[ChangeReason]
    CHANGE_REASON_EVICTED: _ClassVar[ChangeReason]
    CHANGE_REASON_ELEMENTS: _ClassVar[ChangeReason]
CONSISTENCY_UNSPECIFIED: Consistency
CONSISTENCY_LINEARIZABLE: Consistency
CONSISTENCY_LEASE: Consistency
CONSISTENCY_LOCAL: Consistency
ELEMENTS_TYPE_UNSPECIFIED: ElementsType
ELEMENTS_TYPE_SET: ElementsType
ELEMENTS_TYPE_SORTED_SET: ElementsType
ELEMENTS_TYPE_LIST: ElementsType
ELEMENTS_TYPE_HASH: ElementsType
ELEMENTS_TYPE_STREAM: ElementsType
RELATION_UNSPECIFIED: Relation
RELATION_EQUAL: Relation
RELATION_NOT_EQUAL: Relation
RELATION_LESS: Relation
RELATION_GREATER: Relation
CHANGE_REASON_UNSPECIFIED: ChangeReason
CHANGE_REASON_PRESENT: ChangeReason
CHANGE_REASON_SET: ChangeReason
CHANGE_REASON_TOUCHED: ChangeReason
CHANGE_REASON_DELETED: ChangeReason
CHANGE_REASON_EXPIRED: ChangeReason
CHANGE_REASON_EVICTED: ChangeReason
CHANGE_REASON_ELEMENTS: ChangeReason

class ResponseHeader(_message.Message):
    __slots__ = ("revision", "cluster_id", "node", "clock_ms")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    revision: int
    cluster_id: str
    node: Node
    clock_ms: int
    def __init__(self, revision: _Optional[int] = ..., cluster_id: _Optional[str] = ..., node: _Optional[_Union[Node, _Mapping]] = ..., clock_ms: _Optional[int] = ...) -> None: ...

class Node(_message.Message):
    __slots__ = ("id", "name")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ...) -> None: ...

class Session(_message.Message):
    __slots__ = ("session", "sequence", "first_unacknowledged")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FIRST_UNACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    session: int
    sequence: int
    first_unacknowledged: int
    def __init__(self, session: _Optional[int] = ..., sequence: _Optional[int] = ..., first_unacknowledged: _Optional[int] = ...) -> None: ...

class ReadOptions(_message.Message):
    __slots__ = ("consistency", "min_revision", "max_staleness_ms")
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    MIN_REVISION_FIELD_NUMBER: _ClassVar[int]
    MAX_STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    consistency: Consistency
    min_revision: int
    max_staleness_ms: int
    def __init__(self, consistency: _Optional[_Union[Consistency, str]] = ..., min_revision: _Optional[int] = ..., max_staleness_ms: _Optional[int] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("key", "keyspace", "read", "fill")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    FILL_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    keyspace: str
    read: ReadOptions
    fill: Fill
    def __init__(self, key: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., read: _Optional[_Union[ReadOptions, _Mapping]] = ..., fill: _Optional[_Union[Fill, _Mapping]] = ...) -> None: ...

class Fill(_message.Message):
    __slots__ = ("lease_ms", "refresh_ms")
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    REFRESH_MS_FIELD_NUMBER: _ClassVar[int]
    lease_ms: int
    refresh_ms: int
    def __init__(self, lease_ms: _Optional[int] = ..., refresh_ms: _Optional[int] = ...) -> None: ...

class KeepFillRequest(_message.Message):
    __slots__ = ("key", "keyspace", "fill_token", "lease_ms", "end")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    FILL_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    keyspace: str
    fill_token: int
    lease_ms: int
    end: bool
    def __init__(self, key: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., fill_token: _Optional[int] = ..., lease_ms: _Optional[int] = ..., end: _Optional[bool] = ...) -> None: ...

class KeepFillResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("header", "found", "value", "version", "ttl_ms", "hash", "fill_token")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    FILL_TOKEN_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    found: bool
    value: bytes
    version: int
    ttl_ms: int
    hash: Hash
    fill_token: int
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., found: _Optional[bool] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., hash: _Optional[_Union[Hash, _Mapping]] = ..., fill_token: _Optional[int] = ...) -> None: ...

class Hash(_message.Message):
    __slots__ = ("fields",)
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    fields: _containers.RepeatedCompositeFieldContainer[HashField]
    def __init__(self, fields: _Optional[_Iterable[_Union[HashField, _Mapping]]] = ...) -> None: ...

class HashField(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    value: bytes
    def __init__(self, name: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...

class Condition(_message.Message):
    __slots__ = ("if_absent", "if_present", "if_version", "fill_token")
    IF_ABSENT_FIELD_NUMBER: _ClassVar[int]
    IF_PRESENT_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_FIELD_NUMBER: _ClassVar[int]
    FILL_TOKEN_FIELD_NUMBER: _ClassVar[int]
    if_absent: bool
    if_present: bool
    if_version: int
    fill_token: int
    def __init__(self, if_absent: _Optional[bool] = ..., if_present: _Optional[bool] = ..., if_version: _Optional[int] = ..., fill_token: _Optional[int] = ...) -> None: ...

class Element(_message.Message):
    __slots__ = ("value", "score", "name")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    SCORE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    score: float
    name: bytes
    def __init__(self, value: _Optional[bytes] = ..., score: _Optional[float] = ..., name: _Optional[bytes] = ...) -> None: ...

class Elements(_message.Message):
    __slots__ = ("type", "elements")
    TYPE_FIELD_NUMBER: _ClassVar[int]
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    type: ElementsType
    elements: _containers.RepeatedCompositeFieldContainer[Element]
    def __init__(self, type: _Optional[_Union[ElementsType, str]] = ..., elements: _Optional[_Iterable[_Union[Element, _Mapping]]] = ...) -> None: ...

class Part(_message.Message):
    __slots__ = ("places", "scores")
    PLACES_FIELD_NUMBER: _ClassVar[int]
    SCORES_FIELD_NUMBER: _ClassVar[int]
    places: Places
    scores: Scores
    def __init__(self, places: _Optional[_Union[Places, _Mapping]] = ..., scores: _Optional[_Union[Scores, _Mapping]] = ...) -> None: ...

class Places(_message.Message):
    __slots__ = ("first", "last")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    first: int
    last: int
    def __init__(self, first: _Optional[int] = ..., last: _Optional[int] = ...) -> None: ...

class Scores(_message.Message):
    __slots__ = ("lowest", "highest")
    LOWEST_FIELD_NUMBER: _ClassVar[int]
    HIGHEST_FIELD_NUMBER: _ClassVar[int]
    lowest: float
    highest: float
    def __init__(self, lowest: _Optional[float] = ..., highest: _Optional[float] = ...) -> None: ...

class ElementsResponse(_message.Message):
    __slots__ = ("header", "number", "elements")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    number: int
    elements: _containers.RepeatedCompositeFieldContainer[Element]
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., number: _Optional[int] = ..., elements: _Optional[_Iterable[_Union[Element, _Mapping]]] = ...) -> None: ...

class EditRequest(_message.Message):
    __slots__ = ("key", "keyspace", "type", "add", "add_first", "remove", "add_score", "remove_part", "keep", "session")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    ADD_FIRST_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    ADD_SCORE_FIELD_NUMBER: _ClassVar[int]
    REMOVE_PART_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    keyspace: str
    type: ElementsType
    add: ElementList
    add_first: ElementList
    remove: ElementList
    add_score: Element
    remove_part: Part
    keep: Places
    session: Session
    def __init__(self, key: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., type: _Optional[_Union[ElementsType, str]] = ..., add: _Optional[_Union[ElementList, _Mapping]] = ..., add_first: _Optional[_Union[ElementList, _Mapping]] = ..., remove: _Optional[_Union[ElementList, _Mapping]] = ..., add_score: _Optional[_Union[Element, _Mapping]] = ..., remove_part: _Optional[_Union[Part, _Mapping]] = ..., keep: _Optional[_Union[Places, _Mapping]] = ..., session: _Optional[_Union[Session, _Mapping]] = ...) -> None: ...

class ElementList(_message.Message):
    __slots__ = ("elements",)
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    elements: _containers.RepeatedCompositeFieldContainer[Element]
    def __init__(self, elements: _Optional[_Iterable[_Union[Element, _Mapping]]] = ...) -> None: ...

class TakeRequest(_message.Message):
    __slots__ = ("key", "keyspace", "type", "last", "count", "to", "session")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    keyspace: str
    type: ElementsType
    last: bool
    count: int
    to: bytes
    session: Session
    def __init__(self, key: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., type: _Optional[_Union[ElementsType, str]] = ..., last: _Optional[bool] = ..., count: _Optional[int] = ..., to: _Optional[bytes] = ..., session: _Optional[_Union[Session, _Mapping]] = ...) -> None: ...

class LookRequest(_message.Message):
    __slots__ = ("key", "keyspace", "read", "type", "part", "members", "rank", "count_only", "reverse", "limit")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    COUNT_ONLY_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    keyspace: str
    read: ReadOptions
    type: ElementsType
    part: Part
    members: ElementList
    rank: bytes
    count_only: bool
    reverse: bool
    limit: int
    def __init__(self, key: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., read: _Optional[_Union[ReadOptions, _Mapping]] = ..., type: _Optional[_Union[ElementsType, str]] = ..., part: _Optional[_Union[Part, _Mapping]] = ..., members: _Optional[_Union[ElementList, _Mapping]] = ..., rank: _Optional[bytes] = ..., count_only: _Optional[bool] = ..., reverse: _Optional[bool] = ..., limit: _Optional[int] = ...) -> None: ...

class MoveRequest(_message.Message):
    __slots__ = ("to", "keyspace", "copy", "session")
    FROM_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    COPY_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    to: bytes
    keyspace: str
    copy: bool
    session: Session
    def __init__(self, to: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., copy: _Optional[bool] = ..., session: _Optional[_Union[Session, _Mapping]] = ..., **kwargs) -> None: ...

class SetRequest(_message.Message):
    __slots__ = ("key", "value", "keyspace", "condition", "return_previous", "ttl_ms", "keep_ttl", "session", "hash", "elements")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    CONDITION_FIELD_NUMBER: _ClassVar[int]
    RETURN_PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    KEEP_TTL_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    keyspace: str
    condition: Condition
    return_previous: bool
    ttl_ms: int
    keep_ttl: bool
    session: Session
    hash: Hash
    elements: Elements
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., condition: _Optional[_Union[Condition, _Mapping]] = ..., return_previous: _Optional[bool] = ..., ttl_ms: _Optional[int] = ..., keep_ttl: _Optional[bool] = ..., session: _Optional[_Union[Session, _Mapping]] = ..., hash: _Optional[_Union[Hash, _Mapping]] = ..., elements: _Optional[_Union[Elements, _Mapping]] = ...) -> None: ...

class Previous(_message.Message):
    __slots__ = ("value", "version")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    version: int
    def __init__(self, value: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class SetResponse(_message.Message):
    __slots__ = ("header", "version", "previous")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    version: int
    previous: Previous
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., version: _Optional[int] = ..., previous: _Optional[_Union[Previous, _Mapping]] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("key", "keyspace", "if_version", "return_previous", "session")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    IF_VERSION_FIELD_NUMBER: _ClassVar[int]
    RETURN_PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    keyspace: str
    if_version: int
    return_previous: bool
    session: Session
    def __init__(self, key: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., if_version: _Optional[int] = ..., return_previous: _Optional[bool] = ..., session: _Optional[_Union[Session, _Mapping]] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("header", "deleted", "previous")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    deleted: bool
    previous: Previous
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., deleted: _Optional[bool] = ..., previous: _Optional[_Union[Previous, _Mapping]] = ...) -> None: ...

class IncrementRequest(_message.Message):
    __slots__ = ("key", "keyspace", "delta", "initial", "ttl_ms", "session")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    INITIAL_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    keyspace: str
    delta: int
    initial: int
    ttl_ms: int
    session: Session
    def __init__(self, key: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., delta: _Optional[int] = ..., initial: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., session: _Optional[_Union[Session, _Mapping]] = ...) -> None: ...

class IncrementResponse(_message.Message):
    __slots__ = ("header", "value", "version")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    value: int
    version: int
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., value: _Optional[int] = ..., version: _Optional[int] = ...) -> None: ...

class TouchRequest(_message.Message):
    __slots__ = ("key", "keyspace", "set_ttl_ms", "extend_ms", "remove", "return_value", "session")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    SET_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    EXTEND_MS_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    RETURN_VALUE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    keyspace: str
    set_ttl_ms: int
    extend_ms: int
    remove: bool
    return_value: bool
    session: Session
    def __init__(self, key: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., set_ttl_ms: _Optional[int] = ..., extend_ms: _Optional[int] = ..., remove: _Optional[bool] = ..., return_value: _Optional[bool] = ..., session: _Optional[_Union[Session, _Mapping]] = ...) -> None: ...

class TouchResponse(_message.Message):
    __slots__ = ("header", "found", "ttl_ms", "value", "version")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    found: bool
    ttl_ms: int
    value: bytes
    version: int
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., found: _Optional[bool] = ..., ttl_ms: _Optional[int] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class BatchRequest(_message.Message):
    __slots__ = ("operations", "read", "session")
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    operations: _containers.RepeatedCompositeFieldContainer[BatchOperation]
    read: ReadOptions
    session: Session
    def __init__(self, operations: _Optional[_Iterable[_Union[BatchOperation, _Mapping]]] = ..., read: _Optional[_Union[ReadOptions, _Mapping]] = ..., session: _Optional[_Union[Session, _Mapping]] = ...) -> None: ...

class BatchOperation(_message.Message):
    __slots__ = ("get", "set", "delete", "increment", "touch", "edit", "take", "look", "move")
    GET_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    EDIT_FIELD_NUMBER: _ClassVar[int]
    TAKE_FIELD_NUMBER: _ClassVar[int]
    LOOK_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    get: GetRequest
    set: SetRequest
    delete: DeleteRequest
    increment: IncrementRequest
    touch: TouchRequest
    edit: EditRequest
    take: TakeRequest
    look: LookRequest
    move: MoveRequest
    def __init__(self, get: _Optional[_Union[GetRequest, _Mapping]] = ..., set: _Optional[_Union[SetRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., increment: _Optional[_Union[IncrementRequest, _Mapping]] = ..., touch: _Optional[_Union[TouchRequest, _Mapping]] = ..., edit: _Optional[_Union[EditRequest, _Mapping]] = ..., take: _Optional[_Union[TakeRequest, _Mapping]] = ..., look: _Optional[_Union[LookRequest, _Mapping]] = ..., move: _Optional[_Union[MoveRequest, _Mapping]] = ...) -> None: ...

class BatchResponse(_message.Message):
    __slots__ = ("header", "results")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    results: _containers.RepeatedCompositeFieldContainer[BatchResult]
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., results: _Optional[_Iterable[_Union[BatchResult, _Mapping]]] = ...) -> None: ...

class BatchResult(_message.Message):
    __slots__ = ("get", "set", "delete", "increment", "error", "touch", "elements")
    GET_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    get: GetResponse
    set: SetResponse
    delete: DeleteResponse
    increment: IncrementResponse
    error: BatchError
    touch: TouchResponse
    elements: ElementsResponse
    def __init__(self, get: _Optional[_Union[GetResponse, _Mapping]] = ..., set: _Optional[_Union[SetResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteResponse, _Mapping]] = ..., increment: _Optional[_Union[IncrementResponse, _Mapping]] = ..., error: _Optional[_Union[BatchError, _Mapping]] = ..., touch: _Optional[_Union[TouchResponse, _Mapping]] = ..., elements: _Optional[_Union[ElementsResponse, _Mapping]] = ...) -> None: ...

class BatchError(_message.Message):
    __slots__ = ("code", "reason", "message")
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    code: int
    reason: str
    message: str
    def __init__(self, code: _Optional[int] = ..., reason: _Optional[str] = ..., message: _Optional[str] = ...) -> None: ...

class Compare(_message.Message):
    __slots__ = ("key", "exists", "version", "value", "lock_token", "relation")
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXISTS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    LOCK_TOKEN_FIELD_NUMBER: _ClassVar[int]
    RELATION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    exists: bool
    version: int
    value: bytes
    lock_token: int
    relation: Relation
    def __init__(self, key: _Optional[bytes] = ..., exists: _Optional[bool] = ..., version: _Optional[int] = ..., value: _Optional[bytes] = ..., lock_token: _Optional[int] = ..., relation: _Optional[_Union[Relation, str]] = ...) -> None: ...

class TxnRequest(_message.Message):
    __slots__ = ("keyspace", "compares", "then", "otherwise", "session")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    COMPARES_FIELD_NUMBER: _ClassVar[int]
    THEN_FIELD_NUMBER: _ClassVar[int]
    OTHERWISE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    compares: _containers.RepeatedCompositeFieldContainer[Compare]
    then: _containers.RepeatedCompositeFieldContainer[BatchOperation]
    otherwise: _containers.RepeatedCompositeFieldContainer[BatchOperation]
    session: Session
    def __init__(self, keyspace: _Optional[str] = ..., compares: _Optional[_Iterable[_Union[Compare, _Mapping]]] = ..., then: _Optional[_Iterable[_Union[BatchOperation, _Mapping]]] = ..., otherwise: _Optional[_Iterable[_Union[BatchOperation, _Mapping]]] = ..., session: _Optional[_Union[Session, _Mapping]] = ...) -> None: ...

class TxnResponse(_message.Message):
    __slots__ = ("header", "succeeded", "results")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    succeeded: bool
    results: _containers.RepeatedCompositeFieldContainer[BatchResult]
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., succeeded: _Optional[bool] = ..., results: _Optional[_Iterable[_Union[BatchResult, _Mapping]]] = ...) -> None: ...

class DeletePrefixRequest(_message.Message):
    __slots__ = ("prefix", "keyspace")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    keyspace: str
    def __init__(self, prefix: _Optional[bytes] = ..., keyspace: _Optional[str] = ...) -> None: ...

class DeletePrefixResponse(_message.Message):
    __slots__ = ("header", "deleted")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    deleted: int
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., deleted: _Optional[int] = ...) -> None: ...

class OpenSessionRequest(_message.Message):
    __slots__ = ("idle_ms",)
    IDLE_MS_FIELD_NUMBER: _ClassVar[int]
    idle_ms: int
    def __init__(self, idle_ms: _Optional[int] = ...) -> None: ...

class OpenSessionResponse(_message.Message):
    __slots__ = ("header", "session")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    session: int
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., session: _Optional[int] = ...) -> None: ...

class CloseSessionRequest(_message.Message):
    __slots__ = ("session",)
    SESSION_FIELD_NUMBER: _ClassVar[int]
    session: int
    def __init__(self, session: _Optional[int] = ...) -> None: ...

class CloseSessionResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ...) -> None: ...

class PipelineRequest(_message.Message):
    __slots__ = ("id", "get", "set", "delete", "increment", "touch", "txn", "batch", "edit", "take", "look", "move")
    ID_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    EDIT_FIELD_NUMBER: _ClassVar[int]
    TAKE_FIELD_NUMBER: _ClassVar[int]
    LOOK_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    id: int
    get: GetRequest
    set: SetRequest
    delete: DeleteRequest
    increment: IncrementRequest
    touch: TouchRequest
    txn: TxnRequest
    batch: BatchRequest
    edit: EditRequest
    take: TakeRequest
    look: LookRequest
    move: MoveRequest
    def __init__(self, id: _Optional[int] = ..., get: _Optional[_Union[GetRequest, _Mapping]] = ..., set: _Optional[_Union[SetRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., increment: _Optional[_Union[IncrementRequest, _Mapping]] = ..., touch: _Optional[_Union[TouchRequest, _Mapping]] = ..., txn: _Optional[_Union[TxnRequest, _Mapping]] = ..., batch: _Optional[_Union[BatchRequest, _Mapping]] = ..., edit: _Optional[_Union[EditRequest, _Mapping]] = ..., take: _Optional[_Union[TakeRequest, _Mapping]] = ..., look: _Optional[_Union[LookRequest, _Mapping]] = ..., move: _Optional[_Union[MoveRequest, _Mapping]] = ...) -> None: ...

class PipelineResponse(_message.Message):
    __slots__ = ("id", "get", "set", "delete", "increment", "touch", "txn", "batch", "error", "elements")
    ID_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    INCREMENT_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    TXN_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    id: int
    get: GetResponse
    set: SetResponse
    delete: DeleteResponse
    increment: IncrementResponse
    touch: TouchResponse
    txn: TxnResponse
    batch: BatchResponse
    error: PipelineError
    elements: ElementsResponse
    def __init__(self, id: _Optional[int] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., set: _Optional[_Union[SetResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteResponse, _Mapping]] = ..., increment: _Optional[_Union[IncrementResponse, _Mapping]] = ..., touch: _Optional[_Union[TouchResponse, _Mapping]] = ..., txn: _Optional[_Union[TxnResponse, _Mapping]] = ..., batch: _Optional[_Union[BatchResponse, _Mapping]] = ..., error: _Optional[_Union[PipelineError, _Mapping]] = ..., elements: _Optional[_Union[ElementsResponse, _Mapping]] = ...) -> None: ...

class PipelineError(_message.Message):
    __slots__ = ("code", "reason", "message", "applied")
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    code: int
    reason: str
    message: str
    applied: str
    def __init__(self, code: _Optional[int] = ..., reason: _Optional[str] = ..., message: _Optional[str] = ..., applied: _Optional[str] = ...) -> None: ...

class ScanRequest(_message.Message):
    __slots__ = ("keyspace", "prefix", "start_after", "limit", "keys_only", "read", "start", "end", "reverse", "page", "page_token", "elements")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    PAGE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    prefix: bytes
    start_after: bytes
    limit: int
    keys_only: bool
    read: ReadOptions
    start: bytes
    end: bytes
    reverse: bool
    page: bool
    page_token: bytes
    elements: bool
    def __init__(self, keyspace: _Optional[str] = ..., prefix: _Optional[bytes] = ..., start_after: _Optional[bytes] = ..., limit: _Optional[int] = ..., keys_only: _Optional[bool] = ..., read: _Optional[_Union[ReadOptions, _Mapping]] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., reverse: _Optional[bool] = ..., page: _Optional[bool] = ..., page_token: _Optional[bytes] = ..., elements: _Optional[bool] = ...) -> None: ...

class ScanResponse(_message.Message):
    __slots__ = ("header", "entries", "done", "next_page_token")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    done: bool
    next_page_token: bytes
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., done: _Optional[bool] = ..., next_page_token: _Optional[bytes] = ...) -> None: ...

class Entry(_message.Message):
    __slots__ = ("key", "value", "version", "ttl_ms", "hash", "elements", "continues")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    CONTINUES_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    version: int
    ttl_ms: int
    hash: Hash
    elements: Elements
    continues: bool
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., hash: _Optional[_Union[Hash, _Mapping]] = ..., elements: _Optional[_Union[Elements, _Mapping]] = ..., continues: _Optional[bool] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("ranges", "after", "present", "previous", "keys_only", "report_ms", "collections")
    RANGES_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    PRESENT_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    REPORT_MS_FIELD_NUMBER: _ClassVar[int]
    COLLECTIONS_FIELD_NUMBER: _ClassVar[int]
    ranges: _containers.RepeatedCompositeFieldContainer[WatchRange]
    after: WatchPosition
    present: bool
    previous: bool
    keys_only: bool
    report_ms: int
    collections: bool
    def __init__(self, ranges: _Optional[_Iterable[_Union[WatchRange, _Mapping]]] = ..., after: _Optional[_Union[WatchPosition, _Mapping]] = ..., present: _Optional[bool] = ..., previous: _Optional[bool] = ..., keys_only: _Optional[bool] = ..., report_ms: _Optional[int] = ..., collections: _Optional[bool] = ...) -> None: ...

class WatchRange(_message.Message):
    __slots__ = ("keyspace", "prefix", "start", "end", "key")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    prefix: bytes
    start: bytes
    end: bytes
    key: bytes
    def __init__(self, keyspace: _Optional[str] = ..., prefix: _Optional[bytes] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., key: _Optional[bytes] = ...) -> None: ...

class WatchPosition(_message.Message):
    __slots__ = ("revision", "changes", "cluster", "keyspaces")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    revision: int
    changes: int
    cluster: int
    keyspaces: int
    def __init__(self, revision: _Optional[int] = ..., changes: _Optional[int] = ..., cluster: _Optional[int] = ..., keyspaces: _Optional[int] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("header", "changes", "position")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    changes: _containers.RepeatedCompositeFieldContainer[WatchedChange]
    position: WatchPosition
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., changes: _Optional[_Iterable[_Union[WatchedChange, _Mapping]]] = ..., position: _Optional[_Union[WatchPosition, _Mapping]] = ...) -> None: ...

class WatchedChange(_message.Message):
    __slots__ = ("reason", "keyspace", "entry", "previous", "position", "previous_omitted", "is_collection")
    REASON_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_OMITTED_FIELD_NUMBER: _ClassVar[int]
    IS_COLLECTION_FIELD_NUMBER: _ClassVar[int]
    reason: ChangeReason
    keyspace: str
    entry: Entry
    previous: Entry
    position: WatchPosition
    previous_omitted: bool
    is_collection: bool
    def __init__(self, reason: _Optional[_Union[ChangeReason, str]] = ..., keyspace: _Optional[str] = ..., entry: _Optional[_Union[Entry, _Mapping]] = ..., previous: _Optional[_Union[Entry, _Mapping]] = ..., position: _Optional[_Union[WatchPosition, _Mapping]] = ..., previous_omitted: _Optional[bool] = ..., is_collection: _Optional[bool] = ...) -> None: ...
