"""The bars, the findings, and the summary of a run."""

import time
from collections import Counter

from exceptions import REFUSED
from measure import Figures

MEMORY_BAR_MB = 512
#: In CPU time of the node.
TIME_BARS_MS = {"GET": 50, "SMEMBERS": 200, "XADD": 50}
#: The rows that are no commands.
CHECKS = ("busy-scripts", "expire-time", "old-log", "replay")


def summary(figures: Figures) -> str:
    waits = "".join(f", {probe} waits {ms:.0f} ms" for probe, ms in sorted(figures.waits.items()))
    return (
        f"peak {figures.peak_mb:.0f} MB (+{figures.growth_mb:.0f}, {figures.peak_node}){waits}, "
        f"CPU {figures.cost_ms:.0f} ms, reply {figures.reply_bytes:,.0f} bytes {figures.reply}"
    )


class Report:
    """Prints findings at once, and a summary at the end."""

    def __init__(self, is_verbose: bool):
        self.is_verbose = is_verbose
        self.begun = time.monotonic()
        self.cases = self.runs = 0
        #: Whether each row has passed so far.
        self.rows: dict[str, bool] = {}
        self.skipped: dict[str, str] = {}
        self.findings = Counter()
        #: For memory and each probe, the worst figure and its case.
        self.worst: dict[str, tuple[float, str]] = {}

    def progress(self, text: str) -> None:
        print(f"after {time.monotonic() - self.begun:.0f} s: {text}")

    def ran(self, description: str, figures: Figures, seconds: float) -> None:
        self.runs += 1
        if self.is_verbose:
            print(f"{seconds:6.3f} s {description}: {summary(figures)}")

    def note_worst(self, description: str, figures: Figures, is_write: bool = False) -> None:
        beside = " beside a write" if is_write else ""
        values = {f"wait of {probe}{beside}, ms": ms for probe, ms in figures.waits.items()}
        for name, value in (values | {"peak memory, MB": figures.peak_mb}).items():
            self.worst[name] = max(self.worst.get(name, (0, "")), (value, description))

    def judged(
        self, row: str, way: str, description: str, figures: Figures, late: list[str], runs: int
    ) -> None:
        self.rows.setdefault(row, True)
        kinds = ["memory"] * (figures.peak_mb >= MEMORY_BAR_MB) + sorted(late)
        kinds += ["error"] * bool(figures.error)
        if kinds:
            self.findings.update((kind, way) for kind in kinds)
            details = [summary(figures), figures.error, runs > 1 and f"least of {runs} runs"]
            text = f"[{', '.join(kinds)}] {description}\n    {'; '.join(filter(None, details))}"
            self.fail(row, text)

    def check_found(self, row: str, is_found: bool) -> None:
        if not is_found and row not in REFUSED:
            self.fail(
                row,
                "[no shape] discovery found no arguments that the server accepts. Add an example "
                "to tests/quick/api/redis, or the row with a reason to "
                "tests/generative/amplify/exceptions.py.",
            )

    def fail(self, row: str, text: str) -> None:
        self.rows[row] = False
        print(f"FINDING {row} {text}")

    def failed_rows(self) -> list[str]:
        return sorted(row for row, passed in self.rows.items() if not passed)

    def summarize(self) -> None:
        for row, reason in sorted(self.skipped.items()):
            print(f"not sent: {row}, which {reason}")
        for (kind, way), count in sorted(self.findings.items()):
            print(f"findings: {count:4} {kind}, {way}")
        for name, (value, description) in sorted(self.worst.items()):
            print(f"worst {name}: {value:.0f} ({description})")
        families = Counter(row.partition(".")[0] for row in self.rows)
        others = sum(families[name] for name in ("grpc", "lua", *CHECKS))
        print(
            f"{len(self.rows) - others} Redis commands and subcommands, {families['grpc']} gRPC "
            f"methods, {families['lua']} Lua functions; {self.cases} cases in {self.runs} runs"
        )
