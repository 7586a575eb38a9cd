"""A cluster is lost, and comes back from a bucket by the Jobs of the chart.

The Jobs' commands run on this host: against real nodes, with rclone and the S3 server SeaweedFS on
loopback. The step `bucket` of tests/deploy/k8s runs the Jobs themselves, but has no time for the
failures and the retention.
"""

import json
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml
from e2e.store import BUCKET, SECRET, Store

from harness import tools
from harness.nodes import Nodes, environment_without, loopback_address
from harness.resp import Client
from harness.timeouts import eventually

CHART = Path(__file__).parents[3] / "charts/larder"


class Release:
    """A node, and the Jobs that the chart renders for it."""

    def __init__(self, nodes: Nodes, store: Store):
        self.nodes, self.store = nodes, store
        self.client = Client((nodes.address, nodes.port(0, 3)))

    def job(self, kind: str, secret: dict = SECRET, **restore) -> str | None:
        """Runs the containers of a pod in turn. Returns the output of the one that fails."""
        folder = "restored" if restore else "larder"
        store = {"path": f"{BUCKET}/{folder}", "config": self.store.config, "existingSecret": "s"}
        restore["path"] = f"{BUCKET}/larder"
        backup = {"schedule": "@daily", "keep": 2, "objectStore": store}
        text = subprocess.check_output(
            ["helm", "template", "larder", CHART, "--values=-"],
            input=json.dumps({"backup": backup, "restore": restore}),
            text=True,
        )
        (spec,) = [it["spec"] for it in yaml.safe_load_all(text) if it and it["kind"] == kind]
        pod = (spec["jobTemplate"]["spec"] if kind == "CronJob" else spec)["template"]["spec"]
        with tempfile.TemporaryDirectory(dir=self.nodes.home) as volume:
            for container in pod["initContainers"] + pod["containers"]:
                env = {each["name"]: each["value"] for each in container.get("env", [])}
                if "command" in container:
                    program, env["LARDER_ENDPOINTS"] = self.nodes.binary, self.nodes.endpoint(0)
                else:
                    program, env = self.store.programs / "rclone", env | secret
                line = [program, *(it.replace("/backups", volume) for it in container["args"])]
                done = subprocess.run(line, env=env, capture_output=True, text=True, check=False)
                if done.returncode:
                    return f"{container['name']}: {done.stderr}"
        return None

    def back_up(self, **restore) -> str:
        """Returns the name of the new backup."""
        folder = "restored" if restore else "larder"
        before, second = self.store.backups(folder), int(time.time())
        eventually("another name", lambda: int(time.time()) > second)
        assert (failed := self.job("CronJob", **restore)) is None, failed
        (made,) = set(self.store.backups(folder)) - set(before)
        return made


@contextmanager
def installed(home: Path, store: Store) -> Iterator[Release]:
    home.mkdir()
    with Nodes(tools.larder_binary(is_optimized=False), home, [1], free_ports=True) as nodes:
        nodes.start(0, env=environment_without("LARDER_"))
        nodes.wait_ready()
        yield Release(nodes, store)


def drill(home: Path, store: Store) -> None:
    with installed(home / "first", store) as release:
        assert "has no backup with keys" in (release.job("Job", enabled=True) or "")
        store.rclone("touch", f"store:{BUCKET}/larder/notes")
        made = []
        release.client.call("SET", "another key", "1")
        for value in "one", "two", "three":
            release.client.call("SET", "key", value)
            made.append(release.back_up())
        assert store.backups("larder") == made[1:]
        wrong = SECRET | {"RCLONE_CONFIG_STORE_SECRET_ACCESS_KEY": "wrong"}
        assert (release.job("CronJob", wrong) or "").startswith("upload:")
        assert store.backups("larder") == made[1:]
    with installed(home / "named", store) as release:
        assert made[2] in (release.job("Job", enabled=True, backup="missing") or "")
        assert release.job("Job", enabled=True, backup=made[1]) is None
        assert release.client.call("GET", "key") == b"two"
    with installed(home / "forgetful", store) as release:
        # Nobody restores, and the schedule goes on.
        empty = [release.back_up() for _ in range(3)]
        assert store.backups("larder") == [made[2], *empty[1:]]
    with installed(home / "restored", store) as release:
        assert "waits for its restore" in (release.job("CronJob", enabled=True) or "")
        assert (failed := release.job("Job", enabled=True)) is None, failed
        assert release.client.call("GET", "key") == b"three"
        release.client.call("DEL", "key")
        assert release.job("Job", enabled=True) is None
        assert release.client.call("GET", "key") is None
        release.back_up(enabled=True)
    with installed(home / "refilled", store) as release:
        # Nobody restores, and clients write again.
        release.client.call("SET", "key", "after the loss")
        small = release.back_up()
    with installed(home / "doubtful", store) as release:
        refusal = release.job("Job", enabled=True) or ""
        assert small in refusal and made[2] in refusal, refusal
        assert release.client.call("GET", "key") is None
    assert "notes" in store.rclone("lsf", f"store:{BUCKET}/larder")


def test_store_drill(home: Path) -> None:
    programs = Path(tools.output("tests/tools/object-store"))
    with Store(programs, home / "store", loopback_address(250)) as store:
        store.make_bucket()
        drill(home, store)
