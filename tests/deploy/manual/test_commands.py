"""Runs the shell blocks of the manual, and the commands that its text and the errors quote.

A command that neither runs here nor matches ELSEWHERE fails the test. The README's Python block
runs too, and procedures.py compares the output of procedures.

The nodes have the chart's default memory and fixed addresses, so the tests have a network of their
own. That needs root.
"""

import os
import re
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from harness import tools
from harness.timeouts import converges, run_program
from procedures import PROCEDURES

ROOT = Path(__file__).resolve().parents[3]
# `in_namespaces` sets the environment variable for the process that runs the tests.
LARDER = os.environ.get("LARDER_BIN", "")
ENV = {name: value for name, value in os.environ.items() if not name.startswith("LARDER_")}
ENV |= {"LARDER_BENCH_DURATION": "300ms", "LARDER_BENCH_WARM_UP": "0s", "no_proxy": "*"}
# pip finds all dependencies in this Python's packages. It reads the second variable inverted.
ENV |= {"PIP_NO_INDEX": "1", "PIP_NO_BUILD_ISOLATION": "0", "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
ENV |= {"PYTHON": sys.executable, "PACKAGES": sysconfig.get_path("purelib"), "CLONE": str(ROOT)}
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted(ROOT.glob("docs/*.md"))]

#: Lines that need Kubernetes, Docker, systemd or a compiler, and the part that covers them.
ELSEWHERE = {
    r"helm |(sed .* )?kubectl |ssh -L": "chart and k8s",
    r"docker ": "image",
    r"sudo |systemctl ": "packages",
    r'(\w+=(\w+|"[^"]*") +)?(cargo |\.ci/|tests/|benches/)': "the test run itself",
    r"alias larder|larder dev|larder serve .* \.\.\.": "the nodes of this test",
}
#: Lines that another test reads from this page, and runs.
ELSEWHERE_ON_PAGE = {
    "recipes": r"python examples/recipes/\w+\.py$",  # tests/compat/recipes
    "go": r"go (get|mod edit|mod tidy)",  # tests/compat/clients/go_module.py
}
#: What a reader replaces.
PLACEHOLDERS = {
    "LARDER_IMPORT_PASSWORD=...": "LARDER_IMPORT_PASSWORD=",
    "/FOLDER": ".",
    "git+URL": "git+file://$PWD/larder.git",
    "python3 -m venv": "new_venv",
    "larder-2026-12-21T03-00-00Z.backup": "monday.backup",
    "--keys 1000000": "--keys 100000",
}
#: A reader waits for a server before the next line, and ends what runs for ever with Ctrl-C.
SHELL = r"""
set -e -o pipefail
# The next test needs the ports of these jobs.
trap 'kill $(jobs -p) 2> /dev/null || true; wait' EXIT
aws() { if [ "$3" = - ]; then cat > s3; else cat s3; fi; }
# The parts of a clone that Python's commands need, and a repository with them.
clone() {
    mkdir clients && cp -r "$CLONE/clients/python" clients && cp -r "$CLONE/proto" .
    git init -q --bare larder.git
    local git=(git --git-dir larder.git --work-tree . -c user.name=a -c user.email=a@localhost)
    "${git[@]}" add clients && "${git[@]}" commit -q -m Client
}
new_venv() {
    "$PYTHON" -m venv --clear --without-pip "$1"
    echo "$PACKAGES" > "$(echo "$1"/lib/python*/site-packages)/tools.pth"
    echo 'exec "$(dirname "$0")/python" -m pip "$@"' > "$1/bin/pip" && chmod +x "$1/bin/pip"
}
# Each way to install the client starts from an environment without it.
pip() {
    new_venv venv
    venv/bin/pip "$@"
    [ "$1" != install ] || venv/bin/python -c 'from larder import connect'
}
until_it_says() {
    local words=$1 && shift
    : > said # Here, not in the background: grep must not find the words of the previous command.
    env --default-signal=INT "$@" >> said 2>&1 &
    until grep -q -- "$words" said; do kill -0 $! || { cat said; return 1; }; sleep 0.05; done
}
larder() {
    case $* in
        serve*)
            [ -z "${server:-}" ] || { kill "$server" && wait "$server"; }
            rm -rf /var/lib/larder/*
            until_it_says starting "$binary" "$@" && server=$!
            ;;
        import*--follow*) until_it_says Following "$binary" "$@" && kill -INT $! && wait $! ;;
        'import redis://127.0.0.1:6390')
            until redis-cli -p 6390 ping; do sleep 0.05; done && "$binary" "$@"
            redis-cli -p 6390 shutdown
            ;;
        # A busy host or a slow disk may miss the rate or the latency.
        bench*--rate* | bench*--max-p99*)
            "$binary" "$@" 2> said || grep -E 'rate was not reached|no rate keeps' said ||
                { cat said && return 1; }
            ;;
        # A backup is restored into an empty cluster.
        restore*) "$binary" keyspace flush default && "$binary" "$@" ;;
        *) "$binary" "$@" ;;
    esac
}
redis-cli() {
    case $* in
        *psubscribe*) until_it_says psubscribe redis-cli "$@" ;;
        *) command redis-cli "$@" | tee reply && ! grep -aE '^(ERR|NO[A-Z]+|OOM) ' reply ;;
    esac
}
"""
#: Blocks that need keys have no cluster. This comes before them.
WITH_KEYS = {
    "larder serve --name": "larder init-keys keys\n",
    "larder serve --keys-dir": "larder init-keys keys\n",
    "larder init-keys": "",
    "keys/token": "[ -e keys ] || larder init-keys keys\n",
    "--tls --cacert": """larder init-keys keys
        larder serve --keys-dir keys --name 0 --peers 0=a:7401 --data-dir d \
            --redis-addr 127.0.0.1:7403
        larder --keys-dir keys check --timeout 30s
    """,
}


def blocks(page: Path) -> list[str]:
    """The shell blocks of a page, without the lines that run elsewhere."""
    found = []
    own = [ELSEWHERE_ON_PAGE[page.stem]] if page.stem in ELSEWHERE_ON_PAGE else []
    elsewhere = re.compile("|".join([*ELSEWHERE, *own]))
    for indent, block in re.findall(r"(?ms)^( *)```sh\n(.*?)^ *```", page.read_text()):
        lines = re.sub(r"\\\n\s*|(?<=\|)\n\s*", " ", re.sub(f"(?m)^{indent}", "", block))
        block = "".join(line for line in lines.splitlines(True) if not elsewhere.match(line))
        for placeholder, value in PLACEHOLDERS.items():
            block = block.replace(placeholder, value)
        found += [block] if block.strip() else []
    return found


def run(arguments: list[str], home: Path) -> subprocess.CompletedProcess:
    # A file, because a pipe would stay open with a command in the background.
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        done = subprocess.run(arguments, cwd=home, env=ENV, timeout=180, **streams)
        output.seek(0)
        done.stdout = output.read()[-3000:]
    return done


def succeeds(script: str, home: Path) -> None:
    done = run(["bash", "-c", f"binary={shlex.quote(LARDER)}\n{SHELL}\nset -x\n{script}"], home)
    assert done.returncode == 0, f"exit code {done.returncode} of\n{script}\n{done.stdout}"


@contextmanager
def servers(home: Path):
    """Two shards on the ports of `larder dev`, and two Redis servers in one."""
    ports = {0: [7400, 7410, 7420], 1: [7430]}
    shards = ",".join(f"{shard}=127.0.0.1:{port}" for shard in ports for port in ports[shard])
    commands = [["redis-server", "--save", "", "--protected-mode", "no"]]
    for shard, own in ports.items():
        peers = ",".join(f"{name}=127.0.0.1:{port + 1}" for name, port in enumerate(own))
        for name, port in enumerate(own):
            flags = f"--name {name} --shard {shard} --shards {shards} --peers {peers}"
            flags += f" --data-dir data-{port} --memory-limit 512Mi --insecure"
            for offset, kind in enumerate(["client", "peer", "http", "redis", "redis-cluster"]):
                flags += f" --{kind}-addr 0.0.0.0:{port + offset}"
            commands.append([LARDER, "serve", *flags.split()])
    with ExitStack() as stack:
        log = stack.enter_context(open(home / "servers.log", "w"))
        for command in commands:
            process = subprocess.Popen(command, cwd=home, env=ENV, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
        converges("two shards", lambda: succeeds("larder check --expect-shards 2", home) or True)
        yield


def prints_its_comments(program: str, printed: str) -> None:
    """Each `print` gives one line. Its comment, up to a colon, is that line."""
    calls = [line for line in program.splitlines() if "print(" in line]
    assert calls and len(calls) == len(printed.splitlines()), f"{program}printed:\n{printed}"
    for call, line in zip(calls, printed.splitlines(), strict=True):
        comment = call.partition("# ")[2].split(":")[0]
        assert comment in ("", line), f"`{call}` printed {line}"


def page_works(page: Path, home: Path) -> None:
    plain, with_keys = [], []
    for block in blocks(page):
        before = next((lines for sign, lines in WITH_KEYS.items() if sign in block), None)
        plain.append(block) if before is None else with_keys.append(before + block)
    text, program = page.read_text(), ""
    # The text quotes how to install or build the Python client.
    plain[:0] = [f"{line}\n" for line in re.findall(r"`(pip [^`]*clients/python)`", text)]
    if any("pip " in block for block in plain):
        plain.insert(0, "clone\n")
    if page.stem == "README":
        (program,) = re.findall(r"(?s)```python\n(.*?)```", text)
        plain.append(f"venv/bin/python -c {shlex.quote(program)} > printed\n")
    if plain:
        with servers(home):
            # The README has written this key before the guide reads it. Before an import, only the
            # source has keys.
            writer = "redis-cli -h 10.0.0.5" if page.stem == "migrating" else "larder"
            succeeds(f"{writer} set greeting hello\n" + "".join(plain), home)
    if program:
        prints_its_comments(program, (home / "printed").read_text())
    for script in with_keys:
        succeeds(script, home)


def steps_work(page: str, home: Path) -> None:
    isolated = ["unshare", "--net", "bash", "-ec", 'ip link set lo up; exec "$@"', "bash"]
    command = [*isolated, sys.executable, ROOT / "tests/deploy/manual/procedures.py", page]
    run_program(command, cwd=home, env=ENV | {"LARDER_BIN": LARDER})


#: The values of the placeholders in quoted commands.
VALUES = {
    r"\[(--[a-z-]+ \w+|NAME)\]": r"\1",
    r"--expect-voters N": "--expect-voters 3",
    r"--expect-shards N": "--expect-shards 2",
    r"(member \w+|transfer-leader) (NAME|\{name\})": r"\1 2 --shard 0",
    r"--tls-name NAME": "--tls-name cache",
    r"keyspace create (\{name\}|NAME)": "keyspace create {new}",
    r"\{DEFAULT_KEYSPACE_NAME\}": "default",
    r"--policy \{\}": "--policy allkeys",
    r"\$?\{(name|keyspace)\}|NAME": "jobs",
    r"\bN\b": "1",
    r"limits set --max-memory SIZE": "limits set --max-memory 256MiB",
    r"SIZE": "16MiB",
    r"POLICY": "volatile",
    r"HOST \.\.\.": "a.example",
    r"LIST": "127.0.0.1:7400",
    r"COMMAND": "get",
    r"SHELL": "bash",
    r"DIR": "directory",
    r"UID\[:GID\]": "1000:1000",
    r"30s": "300ms",
    r"^larder import --.*": r"\g<0> redis://10.0.0.5",
}
#: Commands that are refused on these healthy nodes, and what they say.
REFUSED = {
    "recover": "cluster",
    "member retire": "is running; stop it first",
    "--expect-voters": "shard 1: 1 of 1",
}
#: Not commands: they only begin one, or run for ever.
NAMES = re.compile(r"larder (--endpoints \S+|dev|serve|watch|prestop|bench|.*\$\{silent.*)$")


def quoted_commands() -> list[str]:
    found = set()
    sources = [*ROOT.glob("src/**/*.rs"), *ROOT.glob("src/**/*.html")]
    sources += ROOT.glob("crates/*/src/**/*.rs")
    for file in [*PAGES, *sources, *ROOT.glob("clients/rust/src/**/*.rs")]:
        text = file.read_text()
        if file.suffix == ".rs":
            text = re.sub(r"(?m)^\s*//.*$|\\\n\s*", "", text.split("#[cfg(test)]\nmod tests")[0])
        found |= {" ".join(one.split()) for one in re.findall(r"`(larder [^`]*?)\\?`", text)}
    return sorted(found)


def quoted_commands_work(home: Path) -> None:
    wrong, commands = [], [one for one in quoted_commands() if not NAMES.match(one)]
    assert len(commands) > 50, commands
    with servers(home):
        succeeds("larder keyspace create jobs --max-memory 16MiB", home)
        for number, command in enumerate(commands):
            for placeholder, value in VALUES.items():
                command = re.sub(placeholder, value, command)
            command = command.replace("{new}", f"new{number}")
            (folder := home / str(number)).mkdir()
            done = run([LARDER, *shlex.split(command)[1:]], folder)
            said = next((said for words, said in REFUSED.items() if words in command), None)
            # A name alone, such as `larder get`, asks for its arguments.
            is_name = done.returncode == 2 and re.fullmatch(r"larder( [a-z][a-z-]*){1,2}", command)
            is_refused = said is not None and said in done.stdout
            if done.returncode != 0 and not is_name and not is_refused:
                wrong.append(f"{command}: exit code {done.returncode}: {done.stdout}")
    assert not wrong, "\n".join(wrong)


#: The command that makes the namespaces also changes them, so nothing here can change the machine.
NAMESPACES = r"""
ip link set lo up
ip addr add 10.0.0.1 dev lo
ip addr add 10.0.0.5 dev lo
mount -t tmpfs none /var/lib
mkdir /var/lib/larder
printf "127.0.0.%s\n" "1 localhost a" "2 b" "3 c" "4 d" > /var/lib/hosts
mount --bind /var/lib/hosts /etc/hosts
exec "$@"
"""


def in_namespaces() -> list[str]:
    """Installs the tools first, because the namespaces have no route to a registry."""
    if not tools.succeeds("unshare", "--net", "--mount", "true"):
        pytest.skip("it needs root, for a network namespace")
    tools.system_program("ip", "iproute2")
    for program in "redis-server", "openssl", "curl", "git":
        tools.system_program(program)
    tools.conda_program("grpcurl")
    # A release build, because the manual's load tests write 100,000 keys.
    binary = f"LARDER_BIN={tools.larder_binary(is_optimized=True)}"
    return ["env", binary, "unshare", "--net", "--mount", "bash", "-ec", NAMESPACES, "bash"]


@pytest.mark.lane("manual", "pages", command=in_namespaces)
@pytest.mark.parametrize("page", list(filter(blocks, PAGES)), ids=lambda page: page.stem)
def test_page_works(page: Path, home: Path) -> None:
    page_works(page, home)


@pytest.mark.lane("manual", "pages", command=in_namespaces)
def test_quoted_commands(home: Path) -> None:
    quoted_commands_work(home)


# Procedures mostly wait for elections, so they run beside the other tests.
@pytest.mark.lane("manual", "steps", command=in_namespaces)
@pytest.mark.parametrize("page", PROCEDURES)
def test_steps(page: str, home: Path) -> None:
    steps_work(page, home)
