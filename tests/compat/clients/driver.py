"""Runs a driver: a program that translates lines into calls of one library.

A driver reads one command per line from stdin, and writes and flushes one reply per command to
stdout. It exits with 0 at the end of stdin. Words are ASCII, and separated by one space. A line can
have 16 MiB. A reply is one of:

    ok [WORD...]
    error APPLIED REASON [MESSAGE...]

APPLIED is NO, YES or UNKNOWN, as the library's error reports it. REASON is the node's reason, such
as CONDITION_FAILED, or any word if no node has replied. A driver has no retry logic of its own.

`connect` comes first. The library finds the cluster in the environment variables LARDER_ENDPOINTS
(`host:port,...`, where a host can be a DNS name), LARDER_KEYS_DIR, LARDER_TLS_NAME and
LARDER_TOKEN. Every write uses the library's exactly-once session.

    connect KEYSPACE TIMEOUT_MS IDLE_MS   ok. Replaces the client. TIMEOUT_MS is the timeout of each
                                          call, and IDLE_MS the idle time of its session.
    close                                 ok. Closes or drops the client, but not its locks.
    get KEY                               ok VALUE, or only ok if the key is missing
    set KEY VALUE                         ok
    create KEY VALUE                      ok. A set if the key is absent, or CONDITION_FAILED.
    delete KEY                            ok true|false: whether the key existed
    incr KEY                              ok SUM. Adds 1.
    set-many VALUE KEY...                 ok. One batch of sets. Any failed set is the error.
    get-many KEY...                       ok VALUE... One batch of gets; `-` for a missing key.
    swap KEY OLD NEW                      ok true|false. A transaction: sets NEW if it finds OLD.
    scan PREFIX                           ok KEY... Keys of all types.
    scan-incr PREFIX KEY                  ok SUM. Increments KEY in the loop over a scan.

Threads (or tasks) that share the client increment one key in a loop, also after errors:

    count-start KEY THREADS               ok
    count-progress                        ok SUCCEEDED: the number of increments so far
    count-stop                            ok SUCCEEDED DISTINCT FAILED. Waits for the threads.
                                          DISTINCT is the number of different sums returned.

A driver holds at most one lock for each NAME:

    lock NAME TTL_MS WAIT_MS              ok TOKEN, or HELD once WAIT_MS (also 0) have passed
    lock-cancel NAME TTL_MS AFTER_MS      ok. Waits for a lock that another client holds, and
                                          cancels the call after AFTER_MS: by its context, task or
                                          future. A blocking library uses its wait limit instead.
    lock-lost NAME                        ok true|false: whether the library has reported the loss
    lock-set NAME KEY VALUE               ok true|false. A transaction: if the lock is held, set.
    unlock NAME                           ok, or NOT_HELD

A driver has at most one watch, which it reads in the background:

    watch PREFIX                          ok, once the watch has begun. Replaces the earlier watch.
    watch-values                          ok VALUE... All changes so far, in order; `-` for a
                                          deletion, `*` for a collection. Or the error that has
                                          ended the watch.
    watch-many KEY COUNT                  ok VALUE... Opens COUNT more watches, scans, increments
                                          KEY, and reads the first change of each watch.

Stampede protection:

    load KEY VALUE THREADS LOAD_MS        ok LOADS VALUE... Each thread calls get_or_load once. The
                                          loader returns VALUE, and may take LOAD_MS to let the
                                          calls overlap. LOADS counts its calls. Then follows the
                                          result of each thread.
    load-fail KEY                         ok. Calls get_or_load with a loader that fails, a lease of
                                          10 minutes, and expects the loader's error.
    stats                                 ok HITS MISSES LOADS LOAD_ERRORS
    misses PREFIX COUNT by-hand|loading   ok MILLISECONDS for COUNT missing keys at once: with a get
                                          and a set each, or with get_or_load.

A driver has at most one near cache:

    near PREFIX CAPACITY STALENESS_MS     ok. Replaces the earlier one.
    near-get KEY                          like get
    near-stats                            ok HITS MISSES BYTES
    near-speed KEY COUNT                  ok HIT_NS GET_NS: the medians of COUNT reads

Calls in the background, each with an ID. DEADLINE_MS is the explicit deadline of the call, or 0:
`larder.deadline` in Python, the context in Go, and tokio's `timeout` around the call in Rust.

    calls                                 ok CALL... The names in the driver's table of calls.
    begin ID DEADLINE_MS CALL PREFIX      ok. Begins a call of the table.
    begin-load ID KEY LEASE_MS REFRESH_MS FAIL_OPEN MAX_WAIT_MS DEADLINE_MS
                                          ok. Begins get_or_load, in Rust get_or_load_shared.
                                          FAIL_OPEN is true or false, and MAX_WAIT_MS may be 0. The
                                          loader waits for loader-returns or loader-fails.
    begin-load-many ID KEY...             ok. The same for get_or_load_many. The loader leaves out
                                          the keys that end in `none`. The result is like get-many.
    loaded-keys ID                        ok KEYS... For each run, its sorted keys with commas.
    loader-returns ID VALUE               ok. Each run of the loader returns VALUE from now on.
    loader-fails ID                       ok. Each run fails, with the reason LOADER.
    loads ID                              ok COUNT: how often the loader has begun
    cancel ID                             ok. Cancels the context or the task. The blocking Python
                                          client has no cancellation.
    result ID WAIT_MS                     ok pending, if the call still runs after WAIT_MS. Else its
                                          error, or ok with the VALUE of begin-load. The reason is
                                          ENDED if the language, not the library, has ended it.

A CALL is the name of a method in snake case, and may have a `:variant`. A call makes at most one
write, and a second application of the write changes the data again if the method allows that. Its
locks and leases last an hour. It uses the keys that begin with PREFIX: see `Observer.prepare`. All
drivers have these calls:

    get, increment                        of `value` and `counter`
    lock, lock:try                        Takes `lock`, with or without a wait, and releases it.
    get_or_load                           Loads `missing`.
    get_or_load:failing                   The same, with a loader that fails.
    get_or_load:refresh                   Loads `stale`, which expires within the refresh time.
    get_or_load_many                      Loads `missing`, and reads `value`.
    near_cache                            Reads `value` through a new near cache.
"""

import itertools
import os
import queue
import shlex
import subprocess
import threading
from contextlib import suppress

from harness.timeouts import TimedOut, eventually

TIMEOUT_MS = 60_000  # of a call that must succeed
REPLY_LIMIT = 150.0  # seconds
RESULT_LIMIT = 60.0  # seconds for a call in the background that must end
PENDING = ["ok", "pending"]


class Driver:
    """A connected driver. As a context manager, it kills the program at the end."""

    def __init__(self, name: str, command: str, variables: dict[str, str]):
        self.name, self.ids = name, itertools.count()
        self.can_cancel = name != "python"
        env = {key: value for key, value in os.environ.items() if not key.startswith("LARDER_")}
        self.process = subprocess.Popen(
            shlex.split(command),
            env=env | {"GRPC_VERBOSITY": "ERROR"} | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.replies: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        for line in self.process.stdout:
            self.replies.put(line)
        self.replies.put("")

    def send(self, *words) -> None:
        self.command = " ".join(map(str, words))
        # If the program has ended, `receive` reports it.
        with suppress(BrokenPipeError):
            self.process.stdin.write(self.command + "\n")
            self.process.stdin.flush()

    def receive(self) -> list[str]:
        with suppress(queue.Empty):
            line = self.replies.get(timeout=REPLY_LIMIT)
            assert line, f"{self.name}: the driver ended during `{self.command[:80]}`"
            return line.split()
        raise TimedOut(f"{self.name}: no reply to `{self.command[:80]}` in {REPLY_LIMIT} s")

    def ask(self, *words) -> list[str]:
        self.send(*words)
        return self.receive()

    def describe(self, reply: list[str]) -> str:
        return f"{self.name}: `{self.command[:80]}` got `{' '.join(reply)[:400]}`"

    def ok(self, *words) -> list[str]:
        """The words of a reply that must be a success."""
        reply = self.ask(*words)
        assert reply[0] == "ok", self.describe(reply)
        return reply[1:]

    def expect(self, command: str, expected: str) -> None:
        """Compares the whole reply, or the first words of an error."""
        reply, words = self.ask(command), expected.split()
        found = reply[: len(words)] if reply[0] == "error" else reply
        assert found == words, f"{self.describe(reply)}, expected `{expected[:80]}`"

    def connect(self, keyspace="default", timeout_ms=TIMEOUT_MS, idle_ms=600_000) -> None:
        self.ok("connect", keyspace, timeout_ms, idle_ms)

    def begin(self, name: str, prefix: str, deadline_ms: int = 0) -> "Call":
        call = Call(self, f"{name} of {prefix}")
        self.ok("begin", call.id, deadline_ms, name, prefix)
        return call

    def begin_load(
        self, key: str, lease_ms: int, refresh_ms=0, fail_open=False, max_wait_ms=0, deadline_ms=0
    ) -> "Call":
        call = Call(self, f"the load of {key}")
        options = lease_ms, refresh_ms, str(fail_open).lower(), max_wait_ms, deadline_ms
        self.ok("begin-load", call.id, key, *options)
        return call

    def begin_load_many(self, keys: list[str]) -> "Call":
        call = Call(self, f"the load of {', '.join(keys)}")
        self.ok("begin-load-many", call.id, *keys)
        return call

    def __enter__(self) -> "Driver":
        return self

    def __exit__(self, *_) -> None:
        self.process.kill()
        self.process.wait()


class Call:
    """A call that runs in the background of a driver."""

    def __init__(self, driver: Driver, what: str):
        self.driver, self.id, self.what = driver, next(driver.ids), f"{driver.name}: {what}"

    def poll(self, seconds: float = 0) -> list[str]:
        """The result, or PENDING."""
        return self.driver.ask("result", self.id, max(round(seconds * 1000), 0))

    def result(self) -> list[str]:
        if (reply := self.poll(RESULT_LIMIT)) == PENDING:
            raise TimedOut(f"{self.what} has not ended in {RESULT_LIMIT} s")
        return reply

    def expect(self, expected: str) -> None:
        """Compares the first words of the result."""
        reply, words = self.result(), expected.split()
        assert reply[: len(words)] == words, f"{self.describe(reply)}, expected `{expected[:80]}`"

    def describe(self, reply: list[str]) -> str:
        return f"{self.what} got `{' '.join(reply)[:400]}`"

    def cancel(self) -> None:
        self.driver.ok("cancel", self.id)

    def loads(self) -> int:
        return int(self.driver.ok("loads", self.id)[0])

    def loader_begins(self, seconds: float) -> bool:
        """Waits for the loader. False if the call ends without it, or the time passes."""
        with suppress(TimedOut):
            eventually("the loader", lambda: self.loads() or self.poll() != PENDING, seconds)
        return self.loads() > 0

    def loader_returns(self, value: str) -> None:
        self.driver.ok("loader-returns", self.id, value)

    def loader_fails(self) -> None:
        self.driver.ok("loader-fails", self.id)
