"""Endpoints and credentials, from arguments or from the environment variables of the chart."""

import ipaddress
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypedDict

import grpc

from ._values import MAX_SECONDS, Duration, keyspace_name, seconds

# The nodes of `larder dev`.
_DEFAULT_ENDPOINTS = "127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420"
_ENDPOINT = re.compile(r"(?:http://)?((?:\[[0-9a-fA-F:.]+\]|[\w.-]+):(\d{1,5}))/?")
_COMMENT = re.compile(r"(^|\s)(#|;|//).*")


class Options(TypedDict, total=False):
    """The keyword arguments of `connect`."""

    keyspace: str
    """Default: `LARDER_KEYSPACE`, or the keyspace `default`."""
    keys_dir: str | os.PathLike[str]
    """A directory with `ca.crt`, and a token or a certificate. Default: `LARDER_KEYS_DIR`."""
    token: str
    """Default: the token in `keys_dir`, or else `LARDER_TOKEN`."""
    tls_name: str
    """The name in the nodes' certificate. Default: `LARDER_TLS_NAME`, or `larder`."""
    timeout: Duration
    """For one request with all its attempts, outside `larder.deadline`. Default: 10 s."""
    session_idle: Duration
    """After this time, the cluster forgets an unused session. Default: 600 s."""
    interceptors: Sequence[Any]
    """Client interceptors of `grpc`, or of `grpc.aio` for the asyncio client. Default: none."""


@dataclass(frozen=True)
class Settings:
    endpoints: tuple[str, ...]
    keyspace: str
    keys_dir: Path | None
    tls_name: str
    timeout: float
    session_idle: float
    interceptors: tuple[Any, ...]
    given_token: str | None = field(repr=False)
    environment_token: str | None = field(repr=False)

    def token(self) -> str | None:
        """Reads the files again for each connection, because tokens rotate."""
        names = ("admin-token", "token") if self.keys_dir else ()
        texts = [self.given_token, *map(self._text, names), self.environment_token]
        for line in "\n".join(filter(None, texts)).splitlines():
            if token := _COMMENT.sub("", line).strip():
                if not re.fullmatch(r"[!-~]+", token):
                    raise ValueError("the token has a character that HTTP does not allow")
                return token
        return None

    def tls(self) -> Any:
        """The channel credentials, or None for plaintext."""
        if self.keys_dir is None:
            return None
        authorities = self._text("ca.crt")
        if authorities is None:
            raise ValueError(
                f"cannot use TLS: {self.keys_dir / 'ca.crt'} does not exist; put `ca.crt` and "
                "`token` there, or correct LARDER_KEYS_DIR"
            )
        key, chain = (None, None) if self.token() else map(self._text, ("tls.key", "tls.crt"))
        identity = (key.encode(), chain.encode()) if key and chain else ()
        return grpc.ssl_channel_credentials(authorities.encode(), *identity)

    def _text(self, name: str) -> str | None:
        try:
            return (self.keys_dir / name).read_text("utf-8-sig") if self.keys_dir else None
        except FileNotFoundError:
            return None


def resolve(endpoints: str | Sequence[str] | None, options: Options) -> Settings:
    """Fails with ValueError now for settings that no connection could use."""
    if unknown := options.keys() - Options.__annotations__.keys():
        raise TypeError(f"connect() has no argument {min(unknown)!r}")
    variable = os.environ.get
    if endpoints is None:
        endpoints = variable("LARDER_ENDPOINTS") or _DEFAULT_ENDPOINTS
    if isinstance(endpoints, str):
        endpoints = endpoints.strip().removesuffix(",").split(",")
    keys_dir = options.get("keys_dir", variable("LARDER_KEYS_DIR"))
    settings = Settings(
        endpoints=tuple(dict.fromkeys(map(_endpoint, endpoints or [""]))),
        keyspace=keyspace_name(options.get("keyspace", variable("LARDER_KEYSPACE", "")) or ""),
        keys_dir=Path(keys_dir) if keys_dir else None,
        tls_name=options.get("tls_name") or variable("LARDER_TLS_NAME") or "larder",
        timeout=min(seconds(options.get("timeout", 10.0)), MAX_SECONDS),
        session_idle=seconds(options.get("session_idle", 600.0)),
        interceptors=tuple(options.get("interceptors", ())),
        given_token=options.get("token"),
        environment_token=variable("LARDER_TOKEN"),
    )
    if not settings.timeout > 0:
        raise ValueError(f"the timeout is {settings.timeout} s; give one above 0")
    remote = [endpoint for endpoint in settings.endpoints if not _is_local(endpoint)]
    if settings.tls() is None and settings.token() and remote:
        raise ValueError(
            f"the token would go to {remote[0]} without TLS; set LARDER_KEYS_DIR to a directory "
            "with `ca.crt`"
        )
    return settings


def _endpoint(text: str) -> str:
    match = _ENDPOINT.fullmatch(text.strip())
    if not match or not 0 < int(match[2]) < 65536:
        raise ValueError(f"{text!r} is not an endpoint; use host:port, for example 127.0.0.1:7400")
    return match[1]


def _is_local(endpoint: str) -> bool:
    host = endpoint.rpartition(":")[0].strip("[]")
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
