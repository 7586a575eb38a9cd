#!/usr/bin/env python3
"""Counts the keys that one node holds beside Valkey, for each kind of value.

redis-benchmark fills each server with random keys of 16 bytes until the server evicts. The node has
a memory limit of 1 GiB, and Valkey 3/4 of that as maxmemory. The rows are those of docs/sizing.md.
They do not depend on the speed of the host.

The binary is $LARDER_BIN, or else that of `cargo build --release`. A run needs valkey-server,
redis-benchmark and redis-cli in $PATH, 1 GiB of memory, and 4 GiB on the disk of $TMPDIR.
"""

import argparse
import subprocess
import sys
import tempfile

from measure import ENV, HOST, LARDER, REDIS_PORT, address, wait_for

KEY = "key:__rand_int__"
ELEMENTS = [f"element:{number:02}" for number in range(10)]
FIELDS = [word for name in ELEMENTS for word in (name, "v" * 10)]
SCORES = [word for score, name in enumerate(ELEMENTS) for word in (str(score), name)]
#: Longer than any run.
TTL = ["ex", "86400"]
#: The command that writes one key.
WRITES = {
    "strings of 10 bytes": ["set", KEY, "v" * 10],
    "strings of 10 bytes, with a TTL": ["set", KEY, "v" * 10, *TTL],
    "strings of 100 bytes": ["set", KEY, "v" * 100],
    "strings of 100 bytes, with a TTL": ["set", KEY, "v" * 100, *TTL],
    "strings of 2,000 bytes": ["set", KEY, "v" * 2000],
    "hashes of 10 fields": ["hset", KEY, *FIELDS],
    "sets of 5 members": ["sadd", KEY, *ELEMENTS[:5]],
    "sorted sets of 10 members": ["zadd", KEY, *SCORES],
    "lists of 10 elements": ["rpush", KEY, *ELEMENTS],
}
NODE = [
    *(LARDER, "serve", "--name=0", f"--peers=0={address(0, 1)}", "--data-dir=data"),
    *(f"--client-addr={address(0)}", f"--peer-addr={address(0, 1)}"),
    *(f"--http-addr={address(0, 2)}", f"--redis-addr={HOST}:{REDIS_PORT}"),
]
VALKEY = [
    *("valkey-server", "--bind", HOST, "--port", REDIS_PORT, "--save", ""),
    *("--protected-mode", "no", "--maxmemory-policy", "allkeys-lru"),
]
LOAD = ["-c", "4", "-P", "200", "-r", "1000000000", "-n", "200000"]
#: No server holds the keys of this many runs of LOAD.
MAX_ROUNDS = 200


def call(tool: str, *words: str) -> str:
    command = [tool, "-h", HOST, "-p", REDIS_PORT, *words]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def keys_when_full(command: list[str], write: list[str]) -> int:
    with (
        tempfile.TemporaryDirectory(prefix="larder-keys-") as home,
        open(f"{home}/log", "w") as log,
        subprocess.Popen(command, cwd=home, env=ENV, stdout=log, stderr=log) as server,
    ):
        try:
            wait_for(command[0], lambda: call("redis-cli", "dbsize").strip() == "0")
            if command[0] == LARDER:
                policy = ["keyspace", "set", "default", "--policy", "allkeys"]
                subprocess.run([LARDER, *policy, "--endpoints", address(0)], env=ENV, check=True)
            for _ in range(MAX_ROUNDS):
                try:
                    call("redis-benchmark", *LOAD, *write)
                except subprocess.CalledProcessError as error:
                    # It stops at the first error, such as a timeout on a busy host.
                    print(f"{command[0]}: {error.stderr.strip()}", file=sys.stderr)
                if "evicted_keys:0" not in call("redis-cli", "info", "stats").split():
                    return int(call("redis-cli", "dbsize"))
            raise SystemExit(f"{command[0]} has evicted no key")
        finally:
            server.kill()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", default="", metavar="TEXT", help="the rows with this text")
    parser.add_argument(
        "--memory-mib", type=int, default=1024, metavar="N", help="the memory limit (1024)"
    )
    options = parser.parse_args()
    rows = {values: write for values, write in WRITES.items() if options.only in values}
    if not rows:
        parser.error(f"no row has {options.only!r}; the rows are: {'; '.join(WRITES)}")
    memory = options.memory_mib << 20
    servers = [*NODE, f"--memory-limit={memory}"], [*VALKEY, "--maxmemory", str(memory * 3 // 4)]
    for values, write in rows.items():
        larder, valkey = (keys_when_full(server, write) for server in servers)
        print(f"| {values} | {larder:,} | {valkey:,} | {larder / valkey:.2f} |", flush=True)


if __name__ == "__main__":
    main()
