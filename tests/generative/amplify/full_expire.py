"""Two checks that EXPIRE copies no value: its time, and the replay of a log of release 0.5."""

import os
import subprocess
import time
from pathlib import Path
from statistics import median

from full_node import LIMIT_MIB, FullNode
from harness.timeouts import eventually
from redis_rows import ROOT
from report import Report
from sized_calls import FAR_FUTURE, Call, Slot
from sized_cases import ALL_KEYS_AND_WRITE, OTHER_KEY, SizedCase
from sized_values import MEDIUM, VALUE_BYTES, numbered

TIME_ROW, OLD_LOG_ROW = "expire-time", "old-log"
ROUNDS, MAX_RATIO = 301, 2
#: Release 0.5, in which EXPIRE copies the value.
OLD_RELEASE = "a7fde22b"


def check_time(binary: str, home: Path, report: Report) -> None:
    seconds: dict[int, list[float]] = {8: [], VALUE_BYTES: []}
    with FullNode(binary, home) as node:
        node.send(["SET", length, b"1" * length] for length in seconds)
        for number in range(ROUNDS):
            # Each size follows the other as often as itself.
            for length in sorted(seconds, reverse=number % 2 == 0):
                begun = time.perf_counter()
                assert node.client.call("EXPIRE", length, 1000 + number) == 1
                seconds[length].append(time.perf_counter() - begun)
    small, large = (median(times) * 1e6 for times in seconds.values())
    text = f"EXPIRE takes {large:.0f} µs on 8 MiB, and {small:.0f} µs on 8 bytes"
    conclude(report, TIME_ROW, text, large <= MAX_RATIO * small)


def check_old_log(binary: str, home: Path, report: Report) -> None:
    build = [ROOT / "tests/releases/build", OLD_RELEASE]
    old = os.environ.get("LARDER_OLD_BIN") or subprocess.check_output(build, text=True).strip()
    call = Call("expire", "string", (b"EXPIRE", Slot.KEY, b"%d" % FAR_FUTURE), is_main=True)
    with FullNode(old, home) as node:
        node.fill(call.kind, MEDIUM)
        node.client.pipeline(SizedCase(call, MEDIUM, ALL_KEYS_AND_WRITE).commands())
        eventually("the transaction to be applied", lambda: node.client.call("EXISTS", OTHER_KEY))
        before = node.peak_mib()
        assert before >= LIMIT_MIB, f"release 0.5 took only {before:.0f} MiB"
        assert not node.snapshots(), "a snapshot may cover the transaction"
        node.binary = binary
        node.crash_and_restart()
        ttls = node.send(["TTL", numbered(number)] for number in range(MEDIUM.keys))
        peak, applied = node.peak_mib(), sum(ttl > 0 for ttl in ttls)
    text = f"release 0.5 took {before:.0f} MiB; its log opens in {peak:.0f} MiB with {applied} TTLs"
    # The transaction may evict a key.
    conclude(report, OLD_LOG_ROW, text, peak < LIMIT_MIB and applied > 0 and -1 not in ttls)


def conclude(report: Report, row: str, text: str, has_passed: bool) -> None:
    if has_passed:
        report.rows[row] = True
        report.progress(text)
    else:
        report.fail(row, text)
