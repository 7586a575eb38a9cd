"""Builds the simulator, and runs the random run or one test of tests/system in it."""

import json
import os
import queue
import re
import shutil
import subprocess
import tempfile
import time
import zlib
from dataclasses import dataclass
from pathlib import Path

import slow_paths

KERNEL = Path("tests/sim/kernel")
MACHINE = Path("tests/harness/machine.c")
PRELOAD = Path("tests/harness/preload.h")
RANDOM_TEST = "a_random_run"
SUMMARY = re.compile(r"^simulated ([\d.]+) s, \d+ steps, trace (\w+)$", re.MULTILINE)


@dataclass(frozen=True)
class Case:
    """With the binaries, this decides everything that happens in a run."""

    seed: int
    test: str = RANDOM_TEST
    plant: str = ""
    # The run ends once it has said which bugs its plan can show.
    only_plan: bool = False

    def __str__(self) -> str:
        test = "" if self.test == RANDOM_TEST else f" --test {self.test}"
        return f"--seed {self.seed}{test}" + (f" --plant {self.plant}" if self.plant else "")


@dataclass
class Outcome:
    passed: bool
    output: str
    trace: str
    simulated_seconds: float
    real_seconds: float
    directory: Path
    reached: set[str]


def cargo(target: str, *arguments: str) -> Path:
    """Builds, and returns the executable of the target."""
    command = ["cargo", *arguments, "--locked", "--message-format=json-render-diagnostics"]
    messages = map(json.loads, subprocess.check_output(command).splitlines())
    built = (one for one in messages if one.get("executable"))
    return next(Path(one["executable"]) for one in built if one["target"]["name"] == target)


def optimized_nodes() -> Path:
    """Builds them, and returns the executable."""
    profile = ["--release", "--config", "tests/sim/optimized.toml"]
    built = cargo("larder", "build", *profile, "--package", "larder", "--bin", "larder")
    # Nobody should take it for a release build.
    return built.replace(built.with_name("larder-sim"))


def compile_c(output: Path, *arguments: str | Path) -> Path:
    if output.exists():
        return output
    new = output.with_suffix(f".{os.getpid()}")
    flags = ["-std=gnu23", "-O2", "-Wall", "-Werror", "-U_FORTIFY_SOURCE", "-fPIC"]
    subprocess.check_call(["cc", *flags, "-o", new, *arguments])
    return new.replace(output)


class Simulator:
    def __init__(self, *, release: Path | None, is_optimized: bool, is_scripted: bool) -> None:
        # A target of the root package makes cargo build the nodes. The benchmark is the smallest.
        target = "system" if is_scripted else "sim"
        self.tests = cargo(target, "test", "--no-run", "--test", target, "--bench", "compare")
        inputs = [*sorted(KERNEL.iterdir()), MACHINE, PRELOAD, Path(__file__)]
        checksum = zlib.crc32(b"".join(map(Path.read_bytes, inputs)))
        home = self.tests.parents[5] / f"tmp/sim-{checksum:08x}"
        home.mkdir(parents=True, exist_ok=True)
        main = KERNEL / "launcher.c"
        sources = sorted(set(KERNEL.glob("*.c")) - {main})
        self.launcher = compile_c(home / "launcher", main, KERNEL / "scheduler.c")
        flags = ["-shared", "-fvisibility=hidden", "-ftls-model=initial-exec"]
        self.library = compile_c(home / "kernel.so", *flags, *sources)
        machine = compile_c(home / "machine.so", "-shared", MACHINE)
        self.variables = {
            "PATH": "/usr/bin:/bin",
            "SIM_MACHINE": str(machine),
            # The background thread would wait inside the C library, unseen by the scheduler.
            "_RJEM_MALLOC_CONF": (
                "narenas:1,background_thread:false,cache_oblivious:false,thp:never"
            ),
        }
        if is_optimized:
            self.variables["LARDER_BIN"] = str(optimized_nodes())
        if release:
            self.variables |= {"LARDER_BIN": str(release.resolve()), "SIM_RELEASE": "1"}
            usage = subprocess.check_output([release.resolve(), "serve", "--help"], text=True)
            if "--drain-evicts" not in usage:
                self.variables["SIM_EARLIER_RELEASE"] = "1"
        self.cpus: queue.Queue[int] = queue.Queue()
        for cpu in os.sched_getaffinity(0):
            self.cpus.put(cpu)

    def test_names(self) -> list[str]:
        """The tests of tests/system, without the ignored ones."""

        def listed(*flags: str) -> set[str]:
            text = subprocess.check_output([self.tests, "--list", *flags], text=True)
            return set(re.findall(r"^(.*): test$", text, re.MULTILINE))

        return sorted(listed() - listed("--ignored"))

    def run(self, case: Case, *, show: bool = False) -> Outcome:
        """A failed run keeps its directory."""
        # tmpfs lists a directory in the same order each time.
        directory = Path(tempfile.mkdtemp(prefix="larder-sim-", dir="/dev/shm"))
        variables = {"SIM_DIR": str(directory), "SIM_SEED": str(case.seed), "SIM_PLANT": case.plant}
        reports = directory / "slow-paths"
        variables["SIM_SLOW_PATHS"] = str(reports)
        if case.only_plan:
            variables["SIM_ONLY_PLAN"] = "1"
        # One thread runs at a time, and switches on one CPU cost least.
        cpu, begun, output = self.cpus.get(), time.monotonic(), ""
        command = ["taskset", "-c", cpu, self.launcher, self.library, self.tests, case.test]
        with subprocess.Popen(
            [*map(str, command), "--exact", "--include-ignored", "--nocapture"],
            env=self.variables | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
        ) as process:
            for line in process.stdout or ():
                output += line
                if show:
                    print(line, end="", flush=True)
        self.cpus.put(cpu)
        if process.returncode < 0:
            reason = f"simulator: killed by signal {-process.returncode}, with no verdict\n"
            output += reason
            if show:
                print(reason, end="", flush=True)
        passed = process.returncode == 0 and "test result: ok. 1 passed" in output
        reached = slow_paths.read(reports)
        if passed:
            shutil.rmtree(directory)
        seconds, trace = (SUMMARY.findall(output) or [("0", "")])[-1]
        took = time.monotonic() - begun
        return Outcome(passed, output, trace, float(seconds), took, directory, reached)
