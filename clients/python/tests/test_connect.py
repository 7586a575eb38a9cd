"""Endpoints and credentials."""

import os
import socket
import tempfile
from pathlib import Path
from unittest.mock import patch

from support import raises

import larder
from larder._settings import resolve


def test_endpoints(nodes, cache):
    given = " a.example:1, http://[::1]:2/,a.example:1,"
    assert resolve(given, {}).endpoints == ("a.example:1", "[::1]:2")
    for wrong in "", [], "a", "a:0", "a:70000", "::1:7400", "redis://a:6379":
        with raises(ValueError, "host:port"):
            larder.connect(wrong)
    with raises(TypeError, "keyspaces"):
        larder.connect(keyspaces="a")


def test_credentials(nodes, cache):
    with raises(ValueError, "without TLS"):
        resolve("a.example:7400", {"token": "secret"})
    with tempfile.TemporaryDirectory() as home:
        with patch.dict(os.environ, LARDER_KEYS_DIR=home, LARDER_TOKEN="variable"):
            with raises(ValueError, "ca.crt"):
                larder.connect()
            Path(home, "ca.crt").touch()
            settings = resolve(None, {})
        assert settings.token() == "variable" and "variable" not in repr(settings)
        Path(home, "token").write_text("# rotated\n\nnew#1  ; since May\nold\n")
        assert settings.token() == "new#1"


def test_a_write_to_no_node_is_not_applied(nodes, cache):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{unused.getsockname()[1]}"
        with larder.connect(endpoint, timeout=0.3) as client, raises(larder.Unavailable) as caught:
            client.increment("nowhere")
    assert caught.error.applied is larder.Applied.NO and endpoint in str(caught.error)


def test_a_silent_endpoint_is_skipped(nodes, cache):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = [f"localhost:{silent.getsockname()[1]}", nodes.endpoint(0)]
        with larder.connect(endpoints, timeout=60) as client:
            assert client.increment("skipped") == 1
