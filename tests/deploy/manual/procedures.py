"""Follows the numbered steps of a page, and compares its `console` blocks with the real output.

A function for each page does what the prose tells the reader, on the hosts a to d. test_commands.py
runs `procedures.py PAGE` in a network namespace of its own, in an empty directory.
"""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

from harness.timeouts import converges, eventually, run_test

ROOT = Path(__file__).resolve().parents[3]
LARDER = os.environ.get("LARDER_BIN", "")
HOSTS = "abcd"
SECONDS = 60
#: Numbers that are the same in every run: names of nodes, and counts of nodes or connections.
FIXED = r"^\d+ |node \d+(?! leads)|\d+ of \d+|\d+ (?:are|members)|\b[a-d]:\d+|_open \d+"


def masked(line: str) -> str:
    """A line of output without what differs between runs."""
    line = re.sub(r"\b[0-9a-f]{32}\b", "ID", " ".join(line.split()))
    line = re.sub(rf"({FIXED})|\d[\d.]*(?:KiB|B)?", lambda found: found[1] or "N", line)
    line = re.sub(r"(^\d N |is node \d, )(?:leader|follower|candidate)", r"\1ROLE", line)
    line = re.sub(r"(N[a-z]+ )+ago", "TIME ago", line.replace("N keys", "N key"))
    return re.sub(r"^(\d N (?:yes|no)) (?:yes|no)", r"\1 LEADER", line)


def matches(shown: str, output: str) -> bool:
    """Whether the page shows this output. `...` stands for lines, or for the end of a line."""
    pattern = "".join(
        r"(.*\n)*" if line == "..." else re.escape(masked(line)).replace(r"\ \.\.\.", ".*") + "\n"
        for line in shown.splitlines()
    )
    return bool(re.fullmatch(pattern, "".join(f"{masked(one)}\n" for one in output.splitlines())))


class Reader:
    """The nodes of a reader, and the page's commands that the reader has not typed yet."""

    def __init__(self, page: Path) -> None:
        self.text = page.read_text()
        self.env = {name: value for name, value in os.environ.items() if name != "LARDER_BIN"}
        self.env |= {"LARDER_ENDPOINTS": "a:7400,b:7400,c:7400", "BINARY": LARDER}
        self.peers = "0=a:7401,1=b:7401,2=c:7401"
        self.nodes: dict[int, subprocess.Popen] = {}
        blocks = re.findall(r"(?ms)^ *```console\n(.*?)^ *```", self.text)
        transcript = "".join(map(textwrap.dedent, blocks))
        self.commands = [one.split("\n", 1) for one in re.split(r"(?m)^\$ ", transcript)[1:]]

    def shell(self, script: str) -> subprocess.CompletedProcess:
        command = ["bash", "-ec", f'larder() {{ "$BINARY" "$@"; }}\n{script}']
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.run(command, env=self.env, timeout=180, **streams)

    def do(self, script: str) -> None:
        done = self.shell(script)
        assert done.returncode == 0, f"{script}\n{done.stdout}"

    def types(self, words: str, cluster_id: str = "") -> str:
        """Repeats the page's next command until it prints what the page shows."""
        command, shown = self.commands.pop(0)
        assert words in command, f"the page has `{command}` where this test expects `{words}`"
        outputs = []

        def is_shown() -> bool:
            outputs.append(self.shell(re.sub("[0-9a-f]{32}", cluster_id, command)).stdout)
            assert matches(shown, outputs[-1]), f"\n{outputs[-1]}and first:\n{outputs[0]}"
            return True

        converges(f"`{command}` to print\n{shown}", is_shown, SECONDS)
        return outputs[-1]

    def start(self, *names: int, flags: str = "") -> None:
        for name in names:
            words = f"--name {name} --peers {self.peers} --data-dir node-{name} {flags}"
            for port, kind in enumerate(["client", "peer", "http", "redis"], 7400):
                words += f" --{kind}-addr 127.0.0.{name + 1}:{port}"
            with open(f"node-{name}.log", "a") as log:
                serve = [LARDER, "serve", *words.split()]
                self.nodes[name] = subprocess.Popen(serve, env=self.env, stdout=log, stderr=log)
        for name in names:
            ready = f"curl -sS --fail-with-body http://{HOSTS[name]}:7402/readyz"
            eventually(f"node {name}", lambda ready=ready: self.do(ready) or True, SECONDS)

    def kill(self, *names: int) -> None:
        for name in names:
            self.nodes[name].kill()
            self.nodes.pop(name).wait()

    def lose(self, *names: int) -> None:
        self.kill(*names)
        for name in names:
            shutil.rmtree(f"node-{name}")

    def restart_one_by_one(self, flags: str = "") -> None:
        for name in list(self.nodes):
            self.nodes[name].terminate()
            self.nodes[name].wait(SECONDS)
            self.start(name, flags=flags)


def membership(reader: Reader) -> None:
    reader.start(0, 1, 2)
    reader.peers += ",3=d:7401"
    reader.restart_one_by_one()
    reader.types("check")
    reader.start(3)
    reader.types("member list")
    reader.lose(3)
    # From here on, a command that timed out may have taken effect, and cannot be repeated.
    reader.env["LARDER_TIMEOUT"] = "30s"
    reader.types("member retire")
    reader.lose(2)
    reader.types("status")
    reader.start(2)
    reader.types("member list")
    reader.start(3)
    reader.kill(1)
    reader.types("member promote")
    reader.types("transfer-leader")


def security(reader: Reader) -> None:
    reader.types("init-keys keys")
    reader.start(0, 1, 2, flags="--keys-dir keys")
    reader.types("status")

    reader.lose(0, 1, 2)
    reader.start(0, 1, 2)
    reader.restart_one_by_one("--keys-dir keys --plaintext all")
    reader.types("metrics")
    reader.restart_one_by_one("--keys-dir keys")
    reader.types("get greeting")

    # A restart loads new credentials at once. tests/system/cluster waits for the nodes to reload
    # them.
    reader.do("mkdir old app && cp keys/ca.crt keys/token old")
    reader.do("".join(re.findall(r"(?ms)^ *```sh\n( *sed .*?)^ *```", reader.text)))
    reader.do("cp keys/ca.crt keys/token app")
    reader.restart_one_by_one("--keys-dir keys")
    reader.types("--keys-dir old")
    reader.types("init-keys new")
    reader.types("app/ca.crt")
    token = "a-token-of-the-role-cart"
    (roles,) = re.findall(r"(?s)```toml\n(.*?)```", reader.text)
    digest = hashlib.sha256(token.encode()).hexdigest()
    Path("roles.toml").write_text(re.sub("[0-9a-f]{64}", digest, roles))
    reader.kill(0, 1, 2)
    reader.do("cp new/ca.crt new/tls.crt new/tls.key keys")
    reader.start(0, 1, 2, flags="--keys-dir keys --access-file roles.toml")
    reader.types("--keys-dir app")

    reader.do("larder --keys-dir keys --timeout 1m keyspace create shop --max-memory 16MiB")
    reader.do(f"mkdir cart && cp keys/ca.crt cart && echo {token} > cart/token")
    reader.types("cart:1")
    reader.types("price:1")


def failures(reader: Reader) -> None:
    reader.start(0, 1, 2)
    # The page's survivor is a follower that knows of a write.
    reader.do("larder --timeout 1m transfer-leader 1")
    reader.do("larder check --expect-voters 3 --timeout 1m")
    reader.lose(2, 1)
    reader.types("status")
    cluster_id = re.findall("[0-9a-f]{32}", reader.types("recover"))[0]
    reader.types("--confirm", cluster_id)
    reader.start(1, 2)
    reader.types("check")


PROCEDURES = {"membership": membership, "security": security, "failures": failures}


def main() -> None:
    (page,) = sys.argv[1:]
    reader = Reader(ROOT / f"docs/{page}.md")
    try:
        PROCEDURES[page](reader)
        assert not reader.commands, f"no step of this test types `{reader.commands[0][0]}`"
    except Exception:
        for log in sorted(Path().glob("node-*.log")):
            print(f"{log}:", *log.read_text().splitlines()[-10:], sep="\n", file=sys.stderr)
        raise
    finally:
        reader.kill(*reader.nodes)


if __name__ == "__main__":
    run_test(main)
