"""Endpoints and credentials."""

import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

from harness.nodes import Nodes
from support import command, raises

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


def test_a_proxy_for_http_is_not_used(nodes, cache):
    program = "import larder; print(larder.connect(timeout=20).get('proxied'))"
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        proxy = f"http://127.0.0.1:{refusing.getsockname()[1]}"
        env = os.environ | {"grpc_proxy": proxy, "no_grpc_proxy": "", "no_proxy": ""}
        assert subprocess.check_output([sys.executable, "-c", program], env=env) == b"None\n"


def test_a_write_to_no_node_is_not_applied(nodes, cache):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{unused.getsockname()[1]}"
        with larder.connect(endpoint, timeout=0.3) as client, raises(larder.Unavailable) as caught:
            client.increment("nowhere")
    assert caught.error.applied is larder.Applied.NO and endpoint in str(caught.error)


def test_a_peer_port_is_named_as_the_cause(nodes, cache):
    endpoint = f"{nodes.address}:{nodes.port(0, 1)}"
    with larder.connect(endpoint, timeout=60) as client:
        for call in client.get, client.increment, client.watch:
            with raises(larder.LarderError, "peer port") as caught:
                call("peer")
            assert caught.error.applied is larder.Applied.NO and endpoint in str(caught.error)


def test_a_silent_endpoint_is_skipped(nodes, cache):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = [f"localhost:{silent.getsockname()[1]}", nodes.endpoint(0)]
        with larder.connect(endpoints, timeout=60) as client:
            assert client.increment("skipped") == 1


def test_a_replaced_token_and_a_client_certificate(nodes, cache):
    home = nodes.home / "secure"
    keys, mounted = home / "keys", home / "mounted"
    mounted.mkdir(parents=True)
    command(nodes, "init-keys", str(keys))
    shutil.copy(keys / "ca.crt", mounted)
    (mounted / "token").write_text("an-expired-token-of-some-length")
    (home / "roles.toml").write_text('[roles.cart]\nwrite = ["*"]\ncertificates = ["larder"]\n')
    with Nodes(nodes.binary, home) as secure:
        secure.address = nodes.address.removesuffix("251") + "252"
        secure.peers = f"0={secure.address}:{secure.port(0, 1)}"
        secure.extra[0] = {"KEYS_DIR": keys, "ACCESS_FILE": home / "roles.toml"}
        secure.start(0)
        secure.wait_ready()
        with larder.connect(secure.endpoint(0), keys_dir=mounted, timeout=60) as client:
            with raises(larder.LarderError) as caught:
                client.increment("secure")
            assert caught.error.code == "UNAUTHENTICATED"
            shutil.copy(keys / "token", mounted)
            assert client.increment("secure") == 1
        (mounted / "token").unlink()
        for name in "tls.crt", "tls.key":
            shutil.copy(keys / name, mounted)
        with larder.connect(secure.endpoint(0), keys_dir=mounted, timeout=60) as client:
            assert client.increment("secure") == 2
