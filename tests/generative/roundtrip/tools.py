"""A new installation, and the tools that run against it within the memory of their Job."""

import json
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from harness.installation import Installation
from harness.servers import Server

MIB = 1 << 20
#: Prints the peak memory of a command. A child of the test itself would inherit the test's peak.
MEASURE = """
import os, sys
_, status, usage = os.wait4(os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ), 0)
print(usage.ru_maxrss, file=sys.stderr)
sys.exit(os.waitstatus_to_exitcode(status))
"""


@dataclass
class Done:
    """A command that has ended."""

    code: int
    output: bytes
    said: str
    peak_bytes: int

    def objects(self) -> list[dict]:
        return [json.loads(line) for line in self.output.splitlines()]


def without_ttls(value):
    """A line of `dump` without the times that pass."""
    if isinstance(value, dict):
        return {name: name == "ttl_ms" or without_ttls(one) for name, one in value.items()}
    return list(map(without_ttls, value)) if isinstance(value, list) else value


class Cluster(Installation, Server):
    """Shards of one node each, as they are after the installation."""

    def __init__(self, binary: str, home: Path, shards: int = 1, memory_mib: int = 512):
        super().__init__(binary, home, [1] * shards)
        self.address = self.owner.address()
        self.url = f"redis://{self.owner.endpoint('redis')}"
        self.memory_limit = f"{memory_mib}Mi"
        self.value_bytes = min(memory_mib // 64, 64) * MIB
        #: The default of the chart's Jobs.
        self.job_bytes = max(128 * MIB, 64 * MIB + 6 * self.value_bytes)

    def create_keyspaces(self) -> None:
        """Creates none, and waits until all shards take writes."""
        for node in self.nodes:
            self.command(node, "limits", "set", "--max-memory", "0")

    def line(self, *arguments) -> list[str]:
        return [self.binary, *map(str, arguments), "--endpoints", self.owner.endpoint()]

    def tool(self, *arguments, code: int | None = 0, stdin: bytes = b"") -> Done:
        """Runs a command, which must end with this code and stay within the memory of a Job."""
        patience = [] if "--timeout" in arguments else ["--timeout", "60s"]
        line = [sys.executable, "-S", "-c", MEASURE, *self.line(*arguments, *patience)]
        ended = subprocess.run(
            line, env=self.env, input=stdin, capture_output=True, timeout=600, check=False
        )
        *said, peak_kib = ended.stderr.decode().splitlines()
        done = Done(ended.returncode, ended.stdout, "\n".join(said), int(peak_kib) * 1024)
        what = " ".join(map(str, arguments))
        assert code in (None, done.code), f"{what}: exit code {done.code}: {done.said[-1000:]}"
        assert done.peak_bytes <= self.job_bytes, f"{what}: {done.peak_bytes // MIB} MiB"
        return done

    def json(self, *arguments, code: int = 0) -> dict:
        return self.tool(*arguments, "--output", "json", code=code).objects()[0]

    def keyspaces(self) -> dict[str, dict]:
        return {one["name"]: one for one in self.json("keyspace", "list")["keyspaces"]}

    def settings(self) -> dict:
        names = "cap_bytes", "policy", "shard", "spread"
        found = {name: [one.get(n) for n in names] for name, one in self.keyspaces().items()}
        return found | {"max memory": self.json("limits", "get")["cap_bytes"]}

    def keys(self) -> dict[tuple[str, str], dict]:
        """All keys, by keyspace and name."""
        found = {}
        for name in self.keyspaces():
            for line in self.tool("dump", "--keyspace", name).objects():
                found[name, line["key"]] = without_ttls(line)
        return found


def assert_equal(expected: dict, found: dict, when: str) -> None:
    wrong = [at for at in expected.keys() | found.keys() if expected.get(at) != found.get(at)]
    missing = sum(at not in found for at in wrong)
    assert not wrong, f"{when}: {len(wrong)} differ, {missing} are missing: {sorted(wrong)[:5]}"
