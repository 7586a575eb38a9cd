"""Control groups (v1 or v2) with a memory limit and half a core."""

import itertools
import os
import re
from contextlib import suppress
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
NUMBERS = itertools.count()
#: Half of the default period of both versions.
QUOTA_MICROSECONDS = 50_000


class Group:
    """Raises `OSError` if this machine or user cannot create one."""

    def __init__(self, limit_bytes: int) -> None:
        name = f"larder-test-{os.getpid()}-{next(NUMBERS)}"
        if (ROOT / "cgroup.controllers").exists():
            (ROOT / "cgroup.subtree_control").write_text("+memory +cpu")
            files = ROOT / name / "memory.max", ROOT / name / "cpu.max"
            self.events = ROOT / name / "memory.events"
        else:
            memory, cpu = ROOT / "memory" / name, ROOT / "cpu" / name
            files = memory / "memory.limit_in_bytes", cpu / "cpu.cfs_quota_us"
            self.events = memory / "memory.oom_control"
        self.paths = {file.parent for file in files}
        for file, value in zip(files, (limit_bytes, QUOTA_MICROSECONDS), strict=True):
            file.parent.mkdir(exist_ok=True)
            file.write_text(str(value))

    def wrapper(self) -> list[str]:
        """The command prefix that runs a program in this group."""
        joins = "".join(f"echo $$ > {path}/cgroup.procs && " for path in self.paths)
        return ["sh", "-c", f'{joins}exec "$@"', "sh"]

    def kills(self) -> int:
        """How many of its processes the kernel has killed for their memory."""
        return sum(map(int, re.findall(r"^oom_kill (\d+)", self.events.read_text(), re.M)))

    def remove(self) -> None:
        for path in self.paths:
            with suppress(OSError):
                path.rmdir()
