from larder.v1 import cache_pb2 as _cache_pb2
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class LockRequest(_message.Message):
    __slots__ = ("name", "keyspace", "ttl_ms", "wait_ms", "token", "session")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    keyspace: str
    ttl_ms: int
    wait_ms: int
    token: int
    session: _cache_pb2.Session
    def __init__(self, name: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., ttl_ms: _Optional[int] = ..., wait_ms: _Optional[int] = ..., token: _Optional[int] = ..., session: _Optional[_Union[_cache_pb2.Session, _Mapping]] = ...) -> None: ...

class LockResponse(_message.Message):
    __slots__ = ("header", "held", "token")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    held: bool
    token: int
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., held: _Optional[bool] = ..., token: _Optional[int] = ...) -> None: ...

class KeepAliveRequest(_message.Message):
    __slots__ = ("name", "keyspace", "token", "ttl_ms")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    keyspace: str
    token: int
    ttl_ms: int
    def __init__(self, name: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., token: _Optional[int] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class KeepAliveResponse(_message.Message):
    __slots__ = ("header", "held")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    held: bool
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., held: _Optional[bool] = ...) -> None: ...

class UnlockRequest(_message.Message):
    __slots__ = ("name", "keyspace", "token", "session")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    keyspace: str
    token: int
    session: _cache_pb2.Session
    def __init__(self, name: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., token: _Optional[int] = ..., session: _Optional[_Union[_cache_pb2.Session, _Mapping]] = ...) -> None: ...

class UnlockResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class GetHolderRequest(_message.Message):
    __slots__ = ("name", "keyspace")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    keyspace: str
    def __init__(self, name: _Optional[bytes] = ..., keyspace: _Optional[str] = ...) -> None: ...

class GetHolderResponse(_message.Message):
    __slots__ = ("header", "token", "expires_ms", "role", "address")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    header: _cache_pb2.ResponseHeader
    token: int
    expires_ms: int
    role: str
    address: str
    def __init__(self, header: _Optional[_Union[_cache_pb2.ResponseHeader, _Mapping]] = ..., token: _Optional[int] = ..., expires_ms: _Optional[int] = ..., role: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...
