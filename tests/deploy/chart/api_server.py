"""A Kubernetes API on the loopback interface that has only Secrets, for Helm's `lookup`."""

import base64
import json
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread


def secret(name: str, files: dict[str, str]) -> dict:
    data = {key: base64.b64encode(text.encode()).decode() for key, text in files.items()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}


@contextmanager
def serving(directory: Path, namespace: str, secrets: list[dict]) -> Iterator[list[str]]:
    """Serves these Secrets in one namespace, and yields the flags with which Helm reads them."""
    resources = [
        {"name": f"{kind.lower()}s", "kind": kind, "namespaced": True}
        for kind in ("Secret", "ConfigMap")
    ]
    pages = {"/api/v1": {"kind": "APIResourceList", "groupVersion": "v1", "resources": resources}}
    for each in secrets:
        pages[f"/api/v1/namespaces/{namespace}/secrets/{each['metadata']['name']}"] = each

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            path = self.path.partition("?")[0]
            page = pages.get(path)
            if path.endswith("/secrets"):
                items = secrets if f"/{namespace}/" in path else []
                page = {"apiVersion": "v1", "kind": "SecretList", "items": items}
            self.send_response(200 if page else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(page or {}).encode())

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        config = directory / "kubeconfig"
        config.touch(mode=0o600)
        context = {
            "clusters": [{"name": "test", "cluster": {"server": address}}],
            "contexts": [{"name": "test", "context": {"cluster": "test"}}],
            "current-context": "test",
        }
        config.write_text(json.dumps(context))
        try:
            yield ["--dry-run=server", "--kubeconfig", str(config)]
        finally:
            server.shutdown()
