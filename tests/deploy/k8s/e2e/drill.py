"""An operator's drill: import, fill, back up, undo a flush, lose all volumes, and restore.

The release is production.yaml on nodes of 512Mi. The commands come from the manual and from the
heads of the examples, with this run's names. `larder` runs on this host, behind a forwarded port.
"""

import hashlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import textwrap
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import redis

from .kube import Failed, Skipped, TimedOut, Violated, eventually
from .production import Production, values
from .run import Run, step
from .watch import Direct

DOCS = Path(__file__).parents[4] / "docs"
SIZES = [
    "resources.requests.memory=512Mi",
    "resources.limits.memory=512Mi",
    "persistence.size=4Gi",
    "backup.size=4Gi",
]
SECONDS = 900  # for one command
DATABASES = range(3)
# The database with its own max memory, and its keys.
FLUSHED, FLUSHED_KEYS = 1, 100
# Just below `value_bytes`.
LARGE_BYTES = 7_864_320
TTL = 86_400
# A restore sends the remaining TTL, so an expiry time moves by at most the timeout of a request.
EXPIRY_TOLERANCE_MS = 60_000
READS = {
    b"string": ("GET",),
    b"hash": ("HGETALL",),
    b"list": ("LRANGE", 0, -1),
    b"set": ("SMEMBERS",),
    b"zset": ("ZRANGE", 0, -1, "WITHSCORES"),
}


def block(page: str, part: str) -> str:
    """The one shell block of a page that contains `part`."""
    blocks = re.findall(r"```sh\n(.*?) *```", (DOCS / page).read_text(), re.S)
    found = [text for text in blocks if part in text]
    if len(found) != 1:
        raise Failed(f"docs/{page} has {len(found)} blocks with `{part}`")
    return textwrap.dedent(found[0])


def commands(script: str) -> list[str]:
    """Splits at each line's end, unless the line is continued."""
    return re.split(r"(?<![\\|])\n", script.strip())


def contents(client: redis.Redis) -> dict[bytes, tuple[bytes, int]]:
    """The digest of the type and value of each key, and its expiry time."""
    keys, found = sorted(set(client.scan_iter(count=5000))), {}
    for at in range(0, len(keys), 500):
        some, pipeline = keys[at : at + 500], client.pipeline(transaction=False)
        for key in some:
            pipeline.type(key)
        kinds = pipeline.execute()
        for key, kind in zip(some, kinds, strict=True):
            pipeline.execute_command(READS[kind][0], key, *READS[kind][1:]).pexpiretime(key)
        replies = iter(pipeline.execute())
        for key, kind in zip(some, kinds, strict=True):
            value = next(replies)
            if kind in (b"set", b"hash"):
                value = sorted(value.items() if kind == b"hash" else value)
            digest = hashlib.sha256(kind + (value if kind == b"string" else repr(value).encode()))
            found[key] = digest.digest(), next(replies)
    return found


def compare(what: str, found: list[dict], wanted: list[dict]) -> None:
    for database, (after, before) in enumerate(zip(found, wanted, strict=True)):
        wrong = after.keys() ^ before.keys()
        for key in after.keys() & before.keys():
            (digest, expiry), (same, due) = after[key], before[key]
            if digest != same or abs(expiry - due) > EXPIRY_TOLERANCE_MS:
                wrong.add(key)
        if wrong:
            counts = f"{len(wrong)} of {len(before)} keys of database {database}"
            raise Violated(f"{what}, {counts} differ: {sorted(wrong)[:5]}")
    print(f"  {what}, the databases have equal keys: {[len(one) for one in found]}", flush=True)


class Drill:
    """The release, and an operator's shell."""

    def __init__(self, run: Run):
        self.run, self.production = run, Production(run, "drill", *SIZES)
        self.kube, self.fleet = self.production.kube, self.production.first
        self.folder = self.production.folder
        programs = self.folder / "bin"
        programs.mkdir()
        (programs / "larder").symlink_to(run.options.binary.resolve())
        (programs / "helm").symlink_to(shutil.which(run.options.helm))
        self.env = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
        self.chart = shutil.copytree(run.chart, self.folder / "charts/larder")
        for example in (self.chart / "examples").iterdir():
            self.edit(example.name, r"image: larder:\S+", f"image: {run.options.image}", least=0)

    def edit(self, example: str, old: str, new: str, least: int = 1) -> None:
        path = self.chart / "examples" / example
        text, count = re.subn(old, new, path.read_text())
        if count < least:
            raise Failed(f"{example} has no `{old}`")
        path.write_text(text)

    def head(self, example: str) -> str:
        """The commands in the comment at the top of an example."""
        text = (self.chart / "examples" / example).read_text()
        return "\n".join(re.findall(r"^#   (.*)", text, re.M))

    def start(self, stack: ExitStack, command: str, log: Path) -> subprocess.Popen:
        """Starts a command in the release's namespace. It ends with `stack`."""
        command = re.sub(r"(-n|--namespace) larder\b", rf"\1 {self.kube.namespace}", command)
        with log.open("w") as output:
            process = subprocess.Popen(
                ["bash", "-o", "pipefail", "-c", command],
                cwd=self.folder,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

        def end() -> None:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

        stack.callback(end)
        return process

    def finish(self, process: subprocess.Popen, log: Path) -> str:
        """Waits for the success of a command, while no pod may fail. Returns its output."""
        end = time.monotonic() + SECONDS
        while True:
            with suppress(subprocess.TimeoutExpired):
                process.wait(5)
            self.check_pods()
            if process.returncode == 0:
                return log.read_text()
            if process.returncode or time.monotonic() > end:
                failure = Failed if process.returncode else TimedOut
                raise failure(f"`{process.args[-1]}`: {log.read_text()[-2000:]}")

    def type(self, script: str) -> str:
        """Runs commands one after the other. Returns their output."""
        output, log = "", self.folder / "command.log"
        for command in commands(script):
            with ExitStack() as stack:
                output += self.finish(self.start(stack, command, log), log)
        return output

    def check_pods(self) -> None:
        for pod in self.kube.items("pods"):
            name, status = pod["metadata"]["name"], pod["status"]
            # On a busy host no rate is fast enough, and a policy admits a new pod after a moment.
            may_fail = name.startswith(("larder-bench", "larder-client"))
            first = status.get("initContainerStatuses", [])
            for each in first + status.get("containerStatuses", []):
                ended = each["state"].get("terminated") or each["lastState"].get("terminated")
                code = ended["exitCode"] if ended else 0
                if code >= 128 or not may_fail and (code or each["restartCount"]):
                    log = self.kube("logs", name, "--container", each["name"], check=False)
                    raise Violated(f"{name} has ended: {ended}: {log[-2000:]}")

    @contextmanager
    def workstation(self):
        """Lets `larder` reach the cluster. The local port is a free one."""
        forward, export, check = commands(block("kubernetes.md", "port-forward"))
        log = self.folder / "forward.log"
        with ExitStack() as stack:
            self.start(stack, forward.replace(" 7400 &", " :7400"), log)
            port = eventually("a forwarded port", lambda: re.search(r"127\S+", log.read_text()))
            token = self.type(f"{export}; printenv LARDER_TOKEN").strip()
            self.env |= {"LARDER_ENDPOINTS": port[0], "LARDER_TOKEN": token}
            self.type(check)
            yield

    def client(self, database: int) -> redis.Redis:
        keys = self.fleet.endpoints.keys
        client = redis.Redis(
            self.fleet.pod(self.fleet.leader()).ip,
            db=database,
            password=keys.token,
            ssl=True,
            ssl_ca_data=keys.authority.decode(),
            ssl_check_hostname=False,
            socket_timeout=120,
        )
        return self.run.undo.enter_context(client)

    def keys(self) -> list[dict]:
        return [contents(self.client(database)) for database in DATABASES]

    def settings(self) -> dict[str, tuple]:
        listed = self.kube.larder("larder-0", "keyspace", "list", "--output", "json").stdout
        keyspaces = json.loads(listed)["keyspaces"]
        return {one["name"]: (one["cap_bytes"], one["policy"]) for one in keyspaces}

    def import_from_redis(self) -> None:
        """The values declare none of these settings, so only the backup has them."""
        self.type("larder keyspace set default --policy volatile")
        self.type(f"larder keyspace create {FLUSHED} --max-memory 16MiB --policy noeviction")
        with ExitStack() as stack:
            sources = start_redis(self, stack)
            for number in range(FLUSHED_KEYS):
                sources[FLUSHED].rpush(f"queue:{number}", *range(number + 1))
            for source in sources[0], sources[2]:
                pipeline = source.pipeline(transaction=False)
                for number in range(1000):
                    pipeline.set(f"page:{number}", os.urandom(number), ex=TTL)
                    pipeline.hset(f"user:{number}", mapping={"id": number, "name": "x" * 50})
                    pipeline.zadd(f"scores:{number % 10}", {number: number})
                pipeline.execute()
            url = f"redis://127.0.0.1:{sources[0].get_connection_kwargs()['port']}"
            dry_run, follow = (
                commands(block("migrating.md", flag))[-1].replace("redis://10.0.0.5", url)
                for flag in ("--dry-run", "--follow")
            )
            self.type(dry_run)
            log = self.folder / "import.log"
            process = self.start(stack, f"exec {follow}", log)
            eventually(
                "the import to follow",
                lambda: process.poll() is not None or "Ctrl-C" in log.read_text(),
                SECONDS,
            )
            for source in sources:
                source.set("written meanwhile", "1")
            sources[FLUSHED].delete("queue:0")
            process.send_signal(signal.SIGINT)
            self.finish(process, log)
            compare("after the import", self.keys(), [contents(source) for source in sources])

    def fill(self, prefix: str) -> None:
        """Writes small sets and large values, and then strings until some are evicted."""
        client = self.client(0)
        pipeline = client.pipeline(transaction=False)
        for batch in range(40):
            for number in range(250):
                pipeline.sadd(f"{prefix}:set:{batch}:{number}", *range(100))
            pipeline.execute()
        for number in range(6):
            client.set(f"{prefix}:large:{number}", os.urandom(LARGE_BYTES))
        evicted, value = client.info("stats")["evicted_keys"], os.urandom(4000)
        for batch in range(400):
            for number in range(250):
                pipeline.set(f"{prefix}:string:{batch}:{number}", value, ex=TTL)
            pipeline.execute()
            if client.info("stats")["evicted_keys"] > evicted:
                return self.check_pods()
        raise Failed("the cluster has evicted nothing, so it is not full")

    def run_examples(self) -> None:
        self.edit("bench-job.yaml", r"args: \[bench,", "args: [bench, --evict,")
        report = self.type(self.head("bench-job.yaml"))
        result = re.search(r".* keeps? p99 below .*", report)
        if not result:
            raise Failed(f"the bench Job has no result: {report[-2000:]}")
        print(f"  {result[0]}", flush=True)

        apply, logs = commands(self.head("client-pod.yaml"))
        self.type(apply)
        succeeded = "--for=jsonpath={.status.phase}=Succeeded"
        self.type(f"kubectl -n larder wait pod/larder-client {succeeded} --timeout=3m")
        if "hello from a pod" not in self.type(logs):
            raise Failed(f"the client pod: {self.type(logs)}")

        # Without an object store, only the container that makes the backup runs.
        example = self.chart / "examples/backup-to-object-store.yaml"
        cron_job = json.loads(self.kube("create", "--dry-run=client", "-o", "json", "-f", example))
        spec = cron_job["spec"]["jobTemplate"]["spec"]
        pod = spec["template"]["spec"]
        pod["containers"] = pod.pop("initContainers")
        head = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "to-object-store"}}
        self.kube.apply(head | {"spec": spec})
        self.backup_of("to-object-store")
        self.kube("delete", "job/to-object-store", "pod/larder-client")

    def backup_of(self, job: str) -> str:
        """Waits for a Job, and returns the name of its file."""
        self.type(f"kubectl -n larder wait job/{job} --for=condition=Complete --timeout=1h")
        log = self.kube("logs", f"job/{job}")
        print(f"  {job}: {log.splitlines()[-1]}", flush=True)
        return re.search(r" to /backups/(\S+)", log)[1]

    def undo_a_flush(self) -> None:
        self.client(FLUSHED).flushdb()
        flush = rf"delete all keys of keyspace {FLUSHED}, at revision (\d+)"
        event = eventually("the event", lambda: re.search(flush, self.type("larder events")))
        script = block("backup.md", "undo-flush-job.yaml")
        self.edit("undo-flush-job.yaml", "memory: 4Gi", "memory: 512Mi")
        output = self.type(script.replace("1001", event[1]).replace("default", str(FLUSHED)))
        if f"restored {FLUSHED_KEYS} keys" not in output:
            raise Failed(f"the Job does not restore the flushed keys: {output}")

    def lose_all_volumes(self) -> None:
        """Installs the release again. The backups and the credentials stay."""
        cluster = self.fleet.cluster_id()
        self.check_pods()
        self.fleet.uninstall()
        self.kube("delete", "persistentvolumeclaims", "--selector", self.fleet.selector)
        script = block("backup.md", "my-values.yaml")
        self.fleet.fault()
        self.type(script.replace("-f my-values.yaml", shlex.join(self.fleet.values)))
        self.fleet.whole(3)
        if self.fleet.cluster_id() == cluster or any(self.keys()):
            raise Failed("the cluster is not a new, empty one")


def start_redis(drill: Drill, stack: ExitStack) -> list[redis.Redis]:
    """Starts the source of the import. Returns a client of each database."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = f"exec redis-server --bind 127.0.0.1 --port {port} --save ''"
    drill.start(stack, command, drill.folder / "redis.log")
    clients = [stack.enter_context(redis.Redis("127.0.0.1", port, db)) for db in DATABASES]
    eventually("Redis to start", clients[0].ping)
    return clients


@step(
    "drill",
    "production.yaml on nodes of 512Mi, by the manual: import, fill, the example Jobs, back up, "
    "undo a flush, lose all volumes, restore",
    alone=True,
    slow=True,
    values=lambda run: [[*values(run, "production"), *run.image_values(*SIZES)]],
)
def drill(run: Run) -> None:
    if not run.options.binary or not all(map(shutil.which, ("redis-server", "jq"))):
        raise Skipped("needs --binary, redis-server and jq")
    operator = Drill(run)
    if not isinstance(operator.fleet.endpoints.way, Direct):
        operator.production.remove()
        raise Skipped("needs to reach the pods by their addresses")
    copy = "larder-2026-12-21T03-00-00Z.backup"
    with operator.workstation():
        operator.import_from_redis()
        operator.fill("first")
        operator.run_examples()
        # The load test has deleted its keys.
        operator.fill("second")
        keys, settings = operator.keys(), operator.settings()
        operator.type(commands(block("backup.md", "first-backup"))[-1])
        file = operator.backup_of("first-backup")
        operator.type(f"larder backup {copy}")
        operator.undo_a_flush()
    compare("after undoing the flush", operator.keys(), keys)

    in_a_job = block("backup.md", "/backups/FILE").replace("FILE", file)
    for way, script in ("in a Job", in_a_job), ("from this host", block("backup.md", copy)):
        operator.lose_all_volumes()
        with operator.workstation():
            print(f"  {operator.type(script).splitlines()[-1]}", flush=True)
        compare(f"after the restore {way}", operator.keys(), keys)
        if (found := operator.settings()) != settings:
            raise Violated(f"after the restore {way}, the settings are {found}, not {settings}")
    operator.type(block("backup.md", "backup.suspend=false"))
    operator.production.remove()
