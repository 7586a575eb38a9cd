"""Installs the packages on three machines, and runs their service, HAProxy and DNS as the docs say.

A machine is a clean root directory and a network namespace. The tests run in namespaces of their
own, which end with them. That needs root. With --exhaustive, the whole of packages/load runs.
"""

import functools
import gzip
import os
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tarfile
import tempfile
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from harness import timeouts, tools

ROOT = Path(__file__).parents[3]
BINARY = Path()
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
UNIT = ROOT / "packages/larder.service"
# How long anything may take.
PATIENCE = 60
# The client's machine, which also runs HAProxy, and the nodes.
CLIENT = "10.9.0.1"
NODES = {"a": "10.9.0.11", "b": "10.9.0.12", "c": "10.9.0.13"}


def run(*command, code: int = 0, timeout: float = 2 * PATIENCE, **more) -> str:
    """Runs a command that must end with this exit code, and returns what it said."""
    done = subprocess.run(
        [str(part) for part in command],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=timeout,
        **more,
    )
    assert done.returncode == code, f"{command}: exit code {done.returncode}\n{done.stdout}"
    return done.stdout


def build(folder: Path, *more, binary: Path | None = None) -> list[Path]:
    command, binary = ROOT / "packages/build", binary or BINARY
    made = subprocess.run(
        [command, "--out", folder, "--binary", binary, *more], stdout=subprocess.PIPE, text=True
    )
    assert made.returncode == 0, made
    return [Path(line) for line in made.stdout.splitlines()]


@functools.cache
def built() -> tuple[Path, Path]:
    """The archive and the package, made once for all tests that only use them."""
    archive, package = build(Path(tempfile.mkdtemp(prefix="larder-built-")))
    return archive, package


def until(what: str, condition) -> None:
    """Waits until the condition returns something true."""
    end = time.monotonic() + PATIENCE
    while not condition():
        if time.monotonic() >= end:
            raise timeouts.TimedOut(f"not within {PATIENCE} s: {what}")
        time.sleep(0.05)


class Machine:
    """A clean root directory, on which dpkg installs packages."""

    def __init__(self, root: Path):
        self.root = root
        for name in ("var/lib/dpkg/info", "var/lib/dpkg/updates", "run", "proc"):
            (root / name).mkdir(parents=True)
        (root / "var/lib/dpkg/status").touch()

    def dpkg(self, *arguments) -> str:
        # The scripts of the package run with this machine's tools, on that directory.
        options = [f"--root={self.root}", "--force-script-chrootless", "--force-depends"]
        # The default answer to every question.
        return run("dpkg", *options, *arguments, input="\n")

    def owner(self) -> tuple[int, int]:
        """The ids of the package's user."""
        lines = (self.root / "etc/passwd").read_text().splitlines()
        (user,) = (line.split(":") for line in lines if line.startswith("larder:"))
        return int(user[2]), int(user[3])


class Node(Machine):
    """A machine with the package, its own address, and the service."""

    def __init__(self, name: str, folder: Path, package: Path):
        super().__init__(folder / name)
        self.name, self.process = name, None
        self.dpkg("--install", package)
        shutil.copy("/etc/hosts", self.root / "etc/hosts")
        run("mount", "-t", "proc", "proc", self.root / "proc")
        (self.root / "dev").mkdir()
        for device in ("random", "urandom"):
            (self.root / "dev" / device).touch()
            run("mount", "--bind", f"/dev/{device}", self.root / "dev" / device)
        run("ip", "netns", "add", name)
        run("ip", "link", "add", f"to-{name}", "type", "veth", "peer", "eth0", "netns", name)
        run("ip", "link", "set", f"to-{name}", "master", "net", "up")
        run("ip", "-n", name, "address", "add", f"{NODES[name]}/24", "dev", "eth0")
        for link in ("lo", "eth0"):
            run("ip", "-n", name, "link", "set", link, "up")
        self.manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.manager.settimeout(PATIENCE)
        path = self.root / "run/notify"
        self.manager.bind(str(path))
        path.chmod(0o777)

    def configure(self, keys: Path) -> None:
        """Edits the file and copies the keys, as the docs say."""
        file = self.root / "etc/larder/larder.toml"
        text, names = file.read_text(), list(NODES)
        text = text.replace('#name = "0"', f'name = "{names.index(self.name)}"')
        file.write_text(text.replace("#peers =", "peers ="))
        own = shutil.copytree(keys, self.root / "etc/larder/keys")
        for path in (own, *own.iterdir()):
            os.chown(path, *self.owner())

    def start(self) -> None:
        """Runs the unit's command as systemd does: as its user, with a socket for notifications."""
        unit = UNIT.read_text()
        (command,) = re.findall(r"^ExecStart=(.*)$", unit, re.MULTILINE)
        settings = re.findall(r"^Environment=(\w+)=(.*)$", unit, re.MULTILINE)
        (directories,) = re.findall(r"^StateDirectory=(.*)$", unit, re.MULTILINE)
        user, group = self.owner()
        for name in directories.split():
            path = self.root / "var/lib" / name
            path.mkdir(mode=0o700, exist_ok=True)
            os.chown(path, user, group)
        place = ["ip", "netns", "exec", self.name]
        place += ["chroot", "--groups=", f"--userspec={user}:{group}", self.root]
        self.log = self.root / "run/log"
        self.process = subprocess.Popen(
            [*place, *shlex.split(command)],
            env={"PATH": os.environ["PATH"], "NOTIFY_SOCKET": "/run/notify", **dict(settings)},
            stdout=self.log.open("ab"),
            stderr=subprocess.STDOUT,
        )

    def wait_for_status(self, wanted: str) -> None:
        """Waits for a notification with this text."""
        received = []
        while wanted not in "\n".join(received):
            try:
                received.append(self.manager.recv(4096).decode())
            except TimeoutError:
                raise AssertionError(f"{self.name}: {received}\n{self.log.read_text()}") from None

    def stop(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        self.wait_for_status("STOPPING=1")
        assert self.process.wait(PATIENCE) == 0, self.log.read_text()


class Cluster:
    """Three machines and a client, made when the first test needs them."""

    def __init__(self):
        self.folder = Path(tempfile.mkdtemp(prefix="larder-machines-"))
        hosts = self.folder / "hosts"
        names = "".join(f"{ip} {name}\n{ip} cache.example\n" for name, ip in NODES.items())
        hosts.write_text(f"127.0.0.1 localhost\n{names}")
        run("mount", "--bind", hosts, "/etc/hosts")
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        # As systemd sets it, so that notifications can wait for the tests.
        Path("/proc/sys/net/unix/max_dgram_qlen").write_text("512")
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", "net", "type", "bridge")
        run("ip", "address", "add", f"{CLIENT}/24", "dev", "net")
        run("ip", "link", "set", "net", "up")
        _, package = built()
        self.keys = self.folder / "keys"
        run(BINARY, "init-keys", self.keys)
        self.nodes = {name: Node(name, self.folder, package) for name in NODES}
        for node in self.nodes.values():
            node.configure(self.keys)

    def larder(self, endpoint: str, *command, **more) -> str:
        return run(BINARY, "--keys-dir", self.keys, "--endpoints", endpoint, *command, **more)


def the_same_binary_gives_the_same_packages(folder: Path) -> None:
    with ThreadPoolExecutor() as pool:
        second = pool.submit(build, folder / "2")
        archive, package = first = built()
    for one, other in zip(first, second.result(), strict=True):
        assert one.read_bytes() == other.read_bytes(), one
    assert archive.name == f"larder-{VERSION}-linux-amd64.tar.gz", archive
    assert package.name == f"larder_{VERSION}_amd64.deb", package
    with tarfile.open(archive) as files:
        assert all(file.isfile() and file.uid == file.gid == 0 for file in files), files.getnames()
        assert files.getmember("bin/larder").mode == 0o755
    # The header of a binary for another architecture is enough to name it.
    head = bytearray(BINARY.read_bytes()[:4096])
    head[18] = 183
    (folder / "other").write_bytes(head)
    other = build(folder / "3", "--tool", BINARY, binary=folder / "other")
    assert [path.name for path in other] == [
        f"larder-{VERSION}-linux-arm64.tar.gz",
        f"larder_{VERSION}_arm64.deb",
    ]
    assert run("dpkg-deb", "--field", other[1], "Architecture") == "arm64\n"
    said = run(ROOT / "packages/build", "--out", folder, "--binary", sys.executable, code=1)
    assert "is not static" in said, said


def a_kept_disk_belongs_to_the_new_user(folder: Path) -> None:
    _, package = built()
    machine = Machine(folder / "machine")
    data = machine.root / "var/lib/larder"
    (data / "log").mkdir(parents=True)
    for path in (data, data / "log"):
        os.chown(path, 4321, 4321)
    machine.dpkg("--install", package)
    assert {(data / "log").stat().st_uid, data.stat().st_uid} == {machine.owner()[0]}
    # systemd does not start a service whose StateDirectory= is a link.
    linked = Machine(folder / "linked")
    (linked.root / "var/lib/larder").symlink_to("/srv")
    said = linked.dpkg("--install", package)
    assert "/var/lib/larder is a link" in said, said


def no_upgrade_restarts_the_service(folder: Path) -> None:
    """needrestart, a part of Ubuntu, restarts the services whose program was replaced."""
    _, package = built()
    run("dpkg-deb", "--extract", package, folder)
    config = folder / "etc/needrestart/conf.d/larder.conf"
    script = (
        "our %nrconf; defined do $ARGV[0] or die; my ($name) = keys %{$nrconf{override_rc}};"
        'print "larder.service" =~ /$name/ && !$nrconf{override_rc}{$name} ? "stays" : "restarts"'
    )
    said = run("perl", "-e", script, config)
    assert said == "stays", said


def an_upgrade_keeps_the_settings_and_a_purge_keeps_the_data(folder: Path) -> None:
    _, package = built()
    machine = Machine(folder / "machine")
    machine.dpkg("--install", package)
    config, data = machine.root / "etc/larder/larder.toml", machine.root / "var/lib/larder"
    state = data.stat()
    assert (state.st_uid, state.st_gid) == machine.owner() != (0, 0), state
    assert state.st_mode & 0o777 == 0o700, oct(state.st_mode)
    links = machine.root / "etc/systemd/system"
    assert not links.exists(), "installing must not enable the service"
    config.write_text("name = 'mine'\n")
    (data / "log").touch()
    # The next release has another file of settings.
    run("dpkg-deb", "--raw-extract", package, folder / "next")
    with (folder / "next/usr/share/larder/larder.toml").open("a") as file:
        file.write("# new\n")
    control = folder / "next/DEBIAN/control"
    control.write_text(control.read_text().replace(f"Version: {VERSION}", "Version: 99"))
    run("dpkg-deb", "--root-owner-group", "-Znone", "-b", folder / "next", folder / "next.deb")
    said = machine.dpkg("--install", folder / "next.deb")
    assert config.read_text() == "name = 'mine'\n" and "onfiguration file" not in said, said
    run("systemctl", f"--root={machine.root}", "enable", "larder.service")
    machine.dpkg("--remove", "larder")
    assert not list(links.rglob("larder.service")) and config.exists()
    assert "the data in /var/lib/larder stays" in machine.dpkg("--purge", "larder")
    assert (data / "log").exists() and not config.exists()
    assert not (machine.root / "var/lib/larder-record").exists()


def shells_and_man_understand_their_files(folder: Path) -> None:
    archive, _ = built()
    with tarfile.open(archive) as files:
        files.extractall(folder / "usr")
    share = folder / "usr/share"
    script = share / "bash-completion/completions/larder"
    ask = f"source {script}; COMP_WORDS=(larder comp) COMP_CWORD=1; _larder larder comp larder; "
    said = run("bash", "-c", ask + 'echo "${COMPREPLY[@]}"')
    assert said.split() == ["completions"], said
    assert "lock-guard" not in script.read_text(), "a hidden command is offered"
    others = {"zsh": "zsh/site-functions/_larder", "fish": "fish/vendor_completions.d/larder.fish"}
    for shell, file in others.items():
        assert "transfer-leader" in (share / file).read_text()
        if shutil.which(shell):
            run(shell, "-n", share / file)
    pages = {page.stem: page for page in (share / "man/man1").iterdir()}
    assert {"larder.1", "larder-serve.1", "larder-member-list.1"} <= set(pages), pages
    for name, page in pages.items() if shutil.which("groff") else ():
        (folder / name).write_bytes(gzip.decompress(page.read_bytes()))
        said = run("groff", "-k", "-man", "-Tutf8", "-Wbreak", "-wmac", "-z", folder / name)
        assert not said, said


def allowed_calls(unit: str) -> set[str]:
    """The system calls that the filters of a unit allow, one after the other."""

    def members(name: str) -> set[str]:
        if not name.startswith("@"):
            return {name}
        said = run("systemd-analyze", "syscall-filter", name).splitlines()[1:]
        listed = [line.strip() for line in said if line.strip() and not line.strip().startswith("#")]
        return set().union(*map(members, listed))

    allowed: set[str] = set()
    for names in re.findall(r"^SystemCallFilter=(.*)$", unit, re.MULTILINE):
        calls = set().union(*(members(name) for name in names.lstrip("~").split()))
        allowed = allowed - calls if names.startswith("~") else allowed | calls
    return allowed


def the_unit_is_sound_and_closed(folder: Path) -> None:
    if not shutil.which("systemd-analyze"):
        pytest.skip("systemd-analyze is not installed")
    archive, _ = built()
    with tarfile.open(archive) as files:
        files.extractall(folder / "usr")
    unit = folder / "usr/lib/systemd/system/larder.service"
    text = unit.read_text()
    unit.write_text(text.replace("/usr/bin/larder", str(folder / "usr/bin/larder")))
    said = run("systemd-analyze", "verify", "--man=no", "--recursive-errors=no", unit)
    assert not said, said
    assert "setpriority" in allowed_calls(text), "a backup cannot yield to clients"
    # A tenth of systemd's points, from 0 to 100. Most services have 90 or more.
    run("systemd-analyze", "security", "--offline=yes", "--threshold=15", unit)


def the_service_has_started_once_its_ports_are_open(cluster: Cluster) -> None:
    a, b, c = cluster.nodes.values()
    a.start()
    a.wait_for_status("READY=1")
    a.wait_for_status("STATUS=not ready")
    socket.create_connection(("a", 7400), PATIENCE).close()
    for node in (b, c):
        node.start()
        node.wait_for_status("READY=1")
    for node in (a, b, c):
        node.wait_for_status("STATUS=ready")
    cluster.larder("a:7400", "check", "--expect-voters", 3, "--timeout", f"{PATIENCE}s")


def nodes_whose_disks_are_missing_found_no_cluster(cluster: Cluster) -> None:
    nodes = cluster.nodes.values()
    cluster.larder("a:7400", "set", "greeting", "hello")
    for node in nodes:
        node.stop()
        (node.root / "var/lib/larder").rename(node.root / "var/lib/disk")
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_for_status("rm /var/lib/larder-record/cluster-id")
    for node in nodes:
        (node.root / "var/lib/larder").rename(node.root / "var/lib/nothing")
        (node.root / "var/lib/disk").rename(node.root / "var/lib/larder")
    for node in nodes:
        node.wait_for_status("STATUS=ready")
    assert cluster.larder("a:7400", "get", "greeting") == "hello\n"


def haproxy_starts_without_a_node_that_has_no_name(cluster: Cluster) -> None:
    if not shutil.which("haproxy"):
        pytest.skip("haproxy is not installed")
    config = (ROOT / "packages/haproxy.cfg").read_text()
    other = cluster.folder / "haproxy.cfg"
    other.write_text(config.replace(" c:", " c.invalid:"))
    run("haproxy", "-c", "-f", other)


def haproxy_sends_clients_only_to_ready_nodes(cluster: Cluster) -> None:
    if not shutil.which("haproxy"):
        pytest.skip("haproxy is not installed")
    config, log = ROOT / "packages/haproxy.cfg", cluster.folder / "haproxy"
    run("haproxy", "-c", "-f", config)
    subprocess.Popen(
        ["haproxy", "-db", "-f", config], stdout=log.open("wb"), stderr=subprocess.STDOUT
    )
    a, b, c = cluster.nodes.values()
    until("HAProxy listens", lambda: socket.socket().connect_ex(("localhost", 7400)) == 0)
    cluster.larder("localhost:7400", "set", "greeting", "hello")
    trusted = ssl.create_default_context(cafile=cluster.keys / "ca.crt")
    plain = socket.create_connection(("localhost", 6379), PATIENCE)
    with trusted.wrap_socket(plain, server_hostname="larder") as redis, redis.makefile("rb") as got:
        token = (cluster.keys / "token").read_text().split()[0]
        redis.sendall(f"AUTH {token}\r\nGET greeting\r\n".encode())
        assert [got.readline() for _ in range(3)] == [b"+OK\r\n", b"$5\r\n", b"hello\r\n"]

    def logged(what: str) -> None:
        """Waits for a new line of HAProxy's log."""
        until(what, lambda: what in log.read_text()[logged.after :])
        logged.after = log.read_text().index(what, logged.after)

    logged.after = 0
    # Clients notice neither a stop nor a start.
    for node in (a, b, c):
        node.stop()
        cluster.larder("localhost:7400", "set", "greeting", node.name)
        logged(f"larder-grpc/{node.name} is DOWN")
        node.start()
        logged(f"larder-grpc/{node.name} is UP")
    # A node without the others has open ports, and is not ready.
    b.stop()
    c.stop()
    logged("larder-grpc/a is DOWN, reason: Layer7 wrong status, code: 503")
    socket.create_connection(("a", 7400), PATIENCE).close()
    for node in (b, c):
        node.start()
        node.wait_for_status("STATUS=ready")


def one_name_for_all_nodes_finds_one_that_runs(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        cluster.larder("cache.example:7400", "set", "greeting", node.name)
        node.stop()
        for _ in range(3):
            found = cluster.larder("cache.example:7400", "get", "greeting")
            assert found == f"{node.name}\n", found
        node.start()
        node.wait_for_status("STATUS=ready")


def the_load_for_which_releases_are_compiled_runs(cluster: Cluster) -> None:
    # A fixed amount of work, which shares the CPU with other tests.
    run(ROOT / "packages/load", BINARY, timeout=6 * PATIENCE)


ALONE = [
    pytest.param(the_same_binary_gives_the_same_packages, marks=pytest.mark.exhaustive),
    a_kept_disk_belongs_to_the_new_user,
    no_upgrade_restarts_the_service,
    an_upgrade_keeps_the_settings_and_a_purge_keeps_the_data,
    shells_and_man_understand_their_files,
    the_unit_is_sound_and_closed,
]
# In this order: the first one starts the nodes.
TOGETHER = [
    the_service_has_started_once_its_ports_are_open,
    nodes_whose_disks_are_missing_found_no_cluster,
    haproxy_starts_without_a_node_that_has_no_name,
    haproxy_sends_clients_only_to_ready_nodes,
    one_name_for_all_nodes_finds_one_that_runs,
    pytest.param(the_load_for_which_releases_are_compiled_runs, marks=pytest.mark.exhaustive),
]


def in_namespaces() -> list[str]:
    new = "unshare --net --mount --pid --fork --kill-child --mount-proc --propagation private"
    if os.getuid() != 0 or not tools.succeeds(*new.split(), "true"):
        pytest.skip("this needs root, for network namespaces and chroot")
    needed = {"dpkg-deb": "dpkg", "readelf": "binutils", "ip": "iproute2"}
    needed |= {"systemd-sysusers": "systemd", "systemd-tmpfiles": "systemd"}
    for program, package in needed.items():
        tools.system_program(program, package)
    tools.optional(tools.system_program, "haproxy")
    return ["env", f"LARDER_BIN={tools.larder_binary(is_optimized=True)}", *new.split()]


pytestmark = pytest.mark.lane("packages", command=in_namespaces)


@pytest.fixture(scope="module", autouse=True)
def settings():
    global BINARY
    assert os.getpid() == 1, "these tests mount over /run, so they need their own namespaces"
    BINARY = Path(os.environ["LARDER_BIN"])
    for variable in [name for name in os.environ if name.startswith("LARDER_")]:
        del os.environ[variable]


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    return Cluster()


@pytest.mark.parametrize("check", ALONE)
def test_package(check, home: Path) -> None:
    check(home)


@pytest.mark.ordered
@pytest.mark.parametrize("check", TOGETHER)
def test_machines(check, cluster: Cluster) -> None:
    check(cluster)
