"""A release of production.yaml in a namespace of its own, and its operator, who types the manual.

The manual's namespace `larder` becomes that of the site.
"""

import base64
import json
import os
import re
import shutil
import socket
import ssl
import tempfile
import textwrap
import time
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from .drill import DOCS, contents
from .examples import machines
from .kube import Failed, Helm, Kube, Violated, command, eventually, ready
from .run import Run, remove_pods

SECONDS = 420  # for one block of commands, or one wait
# The keyspaces of the Redis databases that have keys.
DATABASES = {0: "default", 1: "1"}
# A pod that has failed has containers that never started.
WHOLE_LOG = "--all-containers", "--ignore-errors", "--tail=-1"


def values_block(page: str, part: str) -> str:
    """The one YAML block of a page that contains `part`."""
    blocks = re.findall(r"```yaml\n(.*?) *```", (DOCS / page).read_text(), re.S)
    found = [text for text in blocks if part in text]
    if len(found) != 1:
        raise Failed(f"docs/{page} has {len(found)} blocks of values with `{part}`")
    return textwrap.dedent(found[0])


def own_address(run: Run) -> str:
    """The address at which pods reach this host. A UDP socket sends nothing when it connects."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((next(iter(machines(run).values())), 7400))
        return probe.getsockname()[0]


def say(text: str) -> None:
    print(textwrap.indent(f"{time.strftime('%T')} {text.strip()}", "  "), flush=True)


class Site:
    """`layers` are the values on top of production.yaml, as YAML or as a dict. The last wins."""

    def __init__(self, run: Run, name: str, layers: list[str | dict]):
        self.run, self.layers = run, list(layers)
        self.kube = Kube(f"{run.namespace}-{name}")
        self.helm = Helm(run.options.helm, run.chart, self.kube.namespace)
        self.domain = f"{self.kube.namespace}.svc.{run.options.cluster_domain or 'cluster.local'}"
        self.folder = Path(run.undo.enter_context(tempfile.TemporaryDirectory()))
        shutil.copytree(run.chart, self.folder / "charts/larder")
        (self.folder / "helm").symlink_to(shutil.which(run.options.helm) or "helm")
        run.make_namespace(self.kube.namespace, "restricted")
        run.undo.push(self.leave)

    def leave(self, failure: type | None, *_: object) -> None:
        if self.kube.namespace not in self.run.namespaces:
            return
        if failure:
            print(self.kube("get", "pods", "--output", "wide"))
            for pod in self.kube("get", "pods", "--output", "name").split():
                log = self.kube("logs", pod, *WHOLE_LOG, "--tail=25", check=False)
                print(f"--- {self.kube.namespace}/{pod}\n{log}")
        self.delete()

    def delete(self) -> None:
        """Deletes the namespace, with all its volumes and Secrets."""
        remove_pods(self.kube)
        self.kube("delete", "namespace", self.kube.namespace, "--wait=false")
        self.run.namespaces.remove(self.kube.namespace)

    def values(self) -> list[str]:
        """helm's arguments."""
        arguments = ["--values", str(self.run.chart / "examples/production.yaml")]
        for number, layer in enumerate(self.layers):
            path = self.folder / f"values-{number}.yaml"
            path.write_text(layer if isinstance(layer, str) else json.dumps(layer))
            arguments += ["--values", str(path)]
        return arguments + self.run.image_values()

    def install(self) -> None:
        self.helm.install(self.run.RELEASE, self.values())

    def upgrade(self, layer: dict) -> None:
        self.layers.append(layer)
        self.helm.upgrade(self.run.RELEASE, self.values())

    def type(self, script: str, check: bool = True) -> str:
        """Runs commands of the manual, and returns their output."""
        script = re.sub(r"(-n|--namespace) larder(?!\S)", rf"\1 {self.kube.namespace}", script)
        script = script.replace("--timeout=1h", f"--timeout={SECONDS - 60}s")
        shell = "bash", "-e", "-o", "pipefail", "-c", f"exec 2>&1\n{script}"
        path = f"PATH={self.folder}:{os.environ['PATH']}"
        return command("env", "-C", self.folder, path, *shell, timeout=SECONDS, check=check).stdout

    def larder(self, pod: str, *words: str) -> Any:
        """The JSON output of a command in a pod."""
        done = self.kube.larder(pod, *words, "--output", "json", "--timeout", "30s")
        return json.loads(done.stdout)

    def pods(self, component: str = "node") -> dict[str, str]:
        """The addresses of the pods that are ready, by their names."""
        found = self.kube.items("pods", "--selector", f"app.kubernetes.io/component={component}")
        return {pod["metadata"]["name"]: pod["status"]["podIP"] for pod in found if ready(pod)}

    def wait_ready(self, count: int, component: str = "node") -> dict[str, str]:
        def all_ready() -> dict[str, str] | None:
            pods = self.pods(component)
            return pods if len(pods) == count else None

        return eventually(f"{count} ready pods of the kind {component}", all_ready, SECONDS, 1)

    def secret(self) -> dict[str, str]:
        data = self.kube.get("secret", "larder-keys")["data"]
        return {name: base64.b64decode(text).decode() for name, text in data.items()}

    def client(self, address: str, database: int = 0, port: int = 6379) -> redis.Redis:
        """A Redis client with TLS, which never repeats a command."""
        secret = self.secret()
        client = redis.Redis(
            address,
            port,
            db=database,
            password=secret["password"],
            ssl=True,
            ssl_ca_data=secret["ca.crt"],
            ssl_check_hostname=False,
            socket_timeout=60,
            retry=Retry(NoBackoff(), 0),
        )
        return self.run.undo.enter_context(client)

    def handshake(self, address: str, name: str) -> None:
        """Fails unless the pod's certificate is valid for this name."""
        context = ssl.create_default_context(cadata=self.secret()["ca.crt"])
        with socket.create_connection((address, 6379), 60) as plain:
            context.wrap_socket(plain, server_hostname=name).close()

    def keys(self, address: str) -> list[dict]:
        return [contents(self.client(address, database)) for database in DATABASES]

    def settings(self, pod: str) -> dict[str, tuple]:
        listed = {one["name"]: one for one in self.larder(pod, "keyspace", "list")["keyspaces"]}
        return {it: (listed[it]["cap_bytes"], listed[it]["policy"]) for it in DATABASES.values()}

    def finish(self, job: str) -> str:
        """Waits for the success of a Job, and returns its log."""

        def ended() -> list[str]:
            conditions = self.kube.get("job", job)["status"].get("conditions", [])
            return [each["type"] for each in conditions if each["type"] in ("Complete", "Failed")]

        outcome = eventually(f"the Job {job} to end", ended, SECONDS, 1)
        log = self.kube("logs", f"--selector=job-name={job}", *WHOLE_LOG)
        if outcome != ["Complete"]:
            raise Violated(f"the Job {job} has failed: {log}")
        return log
