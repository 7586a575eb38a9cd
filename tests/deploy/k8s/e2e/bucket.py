"""The way in from Valkey, and the way back from a bucket, by the manual."""

import os
import re
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import redis

from .drill import TTL, block, commands, compare, contents
from .kube import Failed, Skipped, Violated, eventually
from .run import Run
from .site import DATABASES, Site, own_address, say, values_block
from .store import SECRET, Store, free_ports

RCLONE_IMAGE = "larder.test/rclone:stand-in"
LOADER = b"/lib64/ld-linux-x86-64.so.2"
RESTORE = "--selector=app.kubernetes.io/component=restore"
VALKEY_BYTES = 48 << 20
# Less than its largest collection takes in one reply.
VALKEY_FREE_BYTES = 2 << 20


def load_rclone(run: Run, folder: Path) -> None:
    """Loads a stand-in for rclone's image: the program as the entrypoint, and no shell."""
    # Such an image has no directories, so the path of the program's loader must name none.
    in_root = os.path.basename(LOADER).rjust(len(LOADER), b"/")
    program, archive = folder / "rclone", folder / "rclone.tar"
    original = (run.options.object_store / "rclone").read_bytes()
    program.write_bytes(original.replace(LOADER, in_root, 1))
    with archive.open("wb") as output:
        line = [run.options.node_tool, "image", RCLONE_IMAGE, program, LOADER]
        subprocess.run(line, stdout=output, check=True, timeout=300)
    run.tool("load", str(archive), timeout=600)


class Bucket:
    """The object store, and the release that backs up to it. A restore replaces that release."""

    def __init__(self, run: Run, count: int, *layers: dict):
        if not run.options.object_store:
            raise Skipped("needs --object-store")
        self.run, self.count, self.host = run, count, own_address(run)
        self.backup_folder = "larder"
        folder = Path(run.undo.enter_context(tempfile.TemporaryDirectory()))
        self.store = Store(run.options.object_store, folder / "store", self.host)
        run.undo.enter_context(self.store)
        store = {"image": RCLONE_IMAGE, "config": self.store.config}
        own = {
            "replicas": count,
            "resources": {
                "requests": {"cpu": "50m", "memory": "512Mi"},
                "limits": {"memory": "512Mi"},
            },
            "persistence": {"size": "4Gi"},
            "networkPolicy": {"clients": [{"ipBlock": {"cidr": f"{self.host}/32"}}]},
            # A scheduled backup must not come between those of the drill.
            "backup": {"schedule": "0 3 29 2 *", "keep": 1, "objectStore": store},
        }
        with ThreadPoolExecutor() as pool:
            loading = pool.submit(load_rclone, run, folder)
            self.site = self.new_site("first", [values_block("backup.md", "AWS"), own, *layers])
            self.site.install()
            self.site.wait_ready(count)
            self.store.make_bucket()
            loading.result()
        # The values declare none of these settings, so only a backup has them.
        self.site.larder("larder-0", "keyspace", "set", "default", "--policy", "volatile")
        settings = "--max-memory", "16MiB", "--policy", "noeviction"
        self.site.larder("larder-0", "keyspace", "create", "1", *settings)
        self.site.client(self.address()).set("deleted later", "1", ex=TTL)
        self.site.client(self.address(), 1).rpush("queue", *range(100))

    def new_site(self, name: str, layers: list[str | dict]) -> Site:
        """A namespace with the Secret of the object store."""
        site = Site(self.run, name, layers)
        script = block("backup.md", "secret generic object-store").strip()
        for variable, value in SECRET.items():
            script, given = re.subn(rf"{variable}=\.\.\.", f"{variable}={value}", script)
            script += "" if given else f" --from-literal={variable}={value}"
        site.type(script)
        return site

    def address(self) -> str:
        return self.site.wait_ready(self.count)["larder-0"]

    def start_valkey(self) -> list[redis.Redis]:
        """Starts a server that evicts once it is full. Returns a client of each database."""
        (port,) = free_ports(self.host, 1)
        line = [self.run.options.valkey, "--bind", self.host, "--port", str(port), "--save", ""]
        line += ["--requirepass", "shop", "--maxmemory-policy", "allkeys-lru"]
        process = subprocess.Popen(line, cwd=self.site.folder, stdout=subprocess.DEVNULL)
        self.run.undo.enter_context(process)
        self.run.undo.callback(process.kill)
        clients = [redis.Redis(self.host, port, database, "shop") for database in DATABASES]
        eventually("Valkey to start", clients[0].ping)
        return [self.run.undo.enter_context(client) for client in clients]

    def import_from_valkey(self) -> None:
        site, sources = self.site, self.start_valkey()
        source = sources[0]
        for database, client in enumerate(sources):
            site.client(self.address(), database).flushdb()
            client.rpush("queue", *range(100))
        source.set("deleted later", "1", ex=TTL)
        for batch in range(60):
            fields = {f"{batch}:{number}": os.urandom(1000) for number in range(100)}
            source.rpush("feed", *fields.values())
            source.hset("catalogue", mapping=fields)
        while source.info("memory")["used_memory"] < VALKEY_BYTES:
            pipeline = source.pipeline(transaction=False)
            for _ in range(500):
                pipeline.set(f"session:{os.urandom(8).hex()}", os.urandom(2000), ex=TTL)
            pipeline.execute()
        # Before the limit is set, because these replies would evict keys.
        wanted = [contents(client) for client in sources]
        for client in sources:
            client.connection_pool.disconnect()
        limit = source.info("memory")["used_memory"] + VALKEY_FREE_BYTES
        source.config_set("maxmemory", limit)

        example = site.folder / "charts/larder/examples/import-job.yaml"
        address = f"{self.host}:{source.get_connection_kwargs()['port']}"
        text = example.read_text().replace("shop-redis-master:6379", address)
        example.write_text(re.sub(r"image: \S+", f"image: {self.run.options.image}", text))
        site.kube("create", "secret", "generic", "shop-redis", "--from-literal=redis-password=shop")
        site.type("\n".join(re.findall(r"^#   (.*)", text, re.M)))
        say(site.finish("larder-import"))
        if evicted := source.info("stats")["evicted_keys"]:
            raise Violated(f"the import has made Valkey evict {evicted} keys")
        say(f"Valkey had {VALKEY_FREE_BYTES:,} of {limit:,} bytes free, and has evicted nothing")
        compare("after the import", site.keys(self.address()), wanted)

    def back_up(self, site: Site, folder: str, job: str = "first-backup") -> list[str]:
        """Makes a backup, which must replace the one in the folder. Returns the folder's list."""
        before = self.store.backups(folder)
        site.type(commands(block("backup.md", "first-backup"))[-1].replace("first-backup", job))
        log = site.finish(job)
        after = self.store.backups(folder)
        if len(after) != 1 or after == before:
            raise Violated(f"{folder} had {before}, and has {after} after a backup: {log}")
        say(f"{folder}/{after[0]}")
        return after

    def restore_job(self) -> str:
        """Waits for the chart's Job as the manual does. Returns the log of its last container."""
        log = self.site.type(block("backup.md", "component=restore"))
        (job,) = self.site.kube.items("jobs", RESTORE)
        self.site.finish(job["metadata"]["name"])
        return "\n".join(re.findall(r"/restore\] (.*)", log))

    def lose_and_restore(self) -> None:
        """Backs up, deletes the namespace, and restores into a new release."""
        lost = self.site
        keys, settings = lost.keys(self.address()), lost.settings("larder-0")
        self.back_up(lost, self.backup_folder)
        lost.delete()
        layers = [*lost.layers, values_block("backup.md", "restore:")]
        site = self.site = self.new_site("restored", layers)
        self.backup_folder = "larder-2"
        site.install()
        say(self.restore_job())
        compare("after the restore", site.keys(self.address()), keys)
        if (found := site.settings("larder-0")) != settings:
            raise Violated(f"after the restore, the settings are {found}, not {settings}")

    def apply_again(self) -> None:
        """Creates the restore's Job again, as a GitOps tool does."""
        site, client = self.site, self.site.client(self.address())
        if not client.delete("deleted later"):
            raise Failed("the key to delete is missing")
        site.kube("delete", "job", RESTORE, "--cascade=foreground")
        manifests = site.helm.template(self.run.RELEASE, [*site.values(), "--skip-tests"]).stdout
        site.kube("apply", "--filename", "-", stdin=manifests)
        say(self.restore_job())
        if client.exists("deleted later"):
            raise Violated("the second Job has revived a deleted key")

    def back_up_beside(self) -> None:
        """The restored release prunes its own folder, and leaves the other one alone."""
        before = self.store.backups("larder")
        for job in "second-backup", "third-backup":
            self.back_up(self.site, self.backup_folder, job)
        if (after := self.store.backups("larder")) != before:
            raise Violated(f"the restored release has changed the backups {before} to {after}")
