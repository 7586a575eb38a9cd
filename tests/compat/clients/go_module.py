"""Tests the Go module as a user gets it, against three nodes.

Installs the module from a git URL and from a clone with the commands of docs/go.md, and compares
the output of that page's examples. Compiles tests/quick/surface/go against it. Then runs the
module's own tests, with the race detector. --exhaustive also measures the cost of a Get.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

from harness.fixtures import new_nodes
from harness.nodes import Nodes
from harness.tools import skip_check

ROOT = Path(__file__).resolve().parents[3]
LIMIT = 600.0  # seconds for a command
MAX_LINES = 35  # of the program with the four tasks
OTELGRPC = "go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
PACKAGES = [
    *("context", "errors", "fmt", "sync", "time", "larder.example/larder"),
    *("google.golang.org/grpc", OTELGRPC, f"{OTELGRPC}/filters", "go.opentelemetry.io/otel"),
    *(f"go.opentelemetry.io/otel/{name}" for name in ("propagation", "sdk/trace")),
    "go.opentelemetry.io/otel/sdk/trace/tracetest",
]


def run(command: str, directory: Path, env: dict[str, str]) -> str:
    done = subprocess.run(
        ["bash", "-ec", command],
        cwd=directory,
        env=os.environ | env,
        capture_output=True,
        text=True,
        timeout=LIMIT,
    )
    assert done.returncode == 0, f"`{command}` failed:\n{done.stdout}{done.stderr}"
    return done.stdout


def publish(home: Path) -> dict[str, str]:
    """Makes a repository with the module. Returns the variables that lead git there."""
    repository = home / "larder.git"
    shutil.copytree(ROOT / "clients/go", repository / "clients/go")
    # With a fixed date, the same files give the same version, which Go compiles only once.
    dates = {f"GIT_{who}_DATE": "2000-01-01T00:00:00Z" for who in ("AUTHOR", "COMMITTER")}
    commit = "git -c user.name=tests -c user.email=tests@localhost commit -q -m Module"
    run(f"git init -q -b main; git add --all; {commit}", repository, dates)
    settings = {
        f"url.file://{home}/.insteadOf": "https://git.example/",
        "protocol.allow": "never",
        "protocol.file.allow": "always",
    }
    env = dict.fromkeys(["REPOSITORY", "GOPRIVATE"], "git.example/larder.git")
    for number, (key, value) in enumerate(settings.items()):
        env |= {f"GIT_CONFIG_KEY_{number}": key, f"GIT_CONFIG_VALUE_{number}": value}
    return env | {"GIT_CONFIG_COUNT": str(len(settings))}


def with_body(program: str, body: str) -> str:
    """Replaces `main` after its first two lines, and the imports."""
    head, rest = program[program.index("func main") :].split("client.Close()\n")
    code = head + "client.Close()\n" + body + rest[rest.index("\n}") :]
    used = [name for name in PACKAGES if re.search(rf"\b{Path(name).name}\.[A-Z]", code)]
    return "package main\n" + "".join(f'import "{name}"\n' for name in used) + code


def check_surface(application: Path, env: dict[str, str]) -> None:
    """The package compiles only if all released names and signatures still exist."""
    run("go build ./surface", application, env)
    print("go: the released interface is unchanged")


def check_page(home: Path, env: dict[str, str]) -> None:
    page = (ROOT / "docs/go.md").read_text()
    examples = re.findall(r"```go\n(.*?)```\n\n```text\n(.*?)```", page, re.DOTALL)
    assert len(examples) == page.count("```go\n"), "an example of docs/go.md has no output"
    first = examples[0][0]
    lines = first.count("\n")
    assert lines <= MAX_LINES, f"the four tasks take {lines} lines"
    application = home / "application"
    from_git, from_clone, get_otel = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    git = publish(home)
    module_files = shutil.ignore_patterns("go.*")
    shutil.copytree(ROOT / "tests/quick/surface/go", application / "surface", ignore=module_files)
    run(f"go mod init application\n{from_git}", application, git)
    check_surface(application, git)
    for number, (code, _) in enumerate(examples):
        (application / f"example{number}").mkdir()
        program = with_body(first, code) if number else code
        (application / f"example{number}/main.go").write_text(program)
    run(f"{get_otel}go mod tidy\ngo build -ldflags=-w -o bin/ ./...", application, git)
    beside_clone = shutil.copytree(application / "example0", home / "beside-clone")
    clone = 'git clone -q "https://$REPOSITORY" ../larder'
    run(f"{clone}\ngo mod init application\n{from_clone}go list -deps", beside_clone, git)
    for number, (code, expected) in enumerate(examples):
        output = run(f"bin/example{number}", application, env)
        assert output == expected, f"this example of docs/go.md:\n{code}printed:\n{output}"
    print(f"go: installed from git; {len(examples)} examples; the four tasks take {lines} lines")


def start_with_tls(node: Nodes) -> dict[str, str]:
    """Starts a cluster of one node, with a role for a certificate. Returns the tests' variables."""
    keys, roles = node.home / "keys", node.home / "roles.toml"
    subprocess.run([node.binary, "init-keys", keys], env={}, capture_output=True, check=True)
    roles.write_text('[roles.cart]\nwrite = ["*"]\ncertificates = ["larder"]\n')
    node.address = node.address.removesuffix("251") + "252"
    node.peers = f"0={node.address}:{node.port(0, 1)}"
    node.extra[0] = {"KEYS_DIR": keys, "ACCESS_FILE": roles}
    node.start(0)
    return {"TEST_TLS_ENDPOINT": node.endpoint(0), "TEST_TLS_KEYS_DIR": str(keys)}


def check_module(env: dict[str, str], is_exhaustive: bool) -> None:
    module = ROOT / "clients/go"
    recipes = (module / "recipes_test.go").read_text()
    for arguments in re.findall(r"^//\tlarder (.*)", recipes, re.MULTILINE):
        run(f'"$LARDER_BIN" --timeout 60s {arguments}', ROOT, env)
    # The race detector needs a C compiler.
    race = "-race" if run("go env CGO_ENABLED", module, env).strip() == "1" else ""
    if not race:
        skip_check("Go's race detector: cgo is not available")
    # Most tests wait, so more of them run at once than there are CPUs.
    print(run(f"go test -timeout 8m -count 1 -v -short -parallel 8 {race} .", module, env), end="")
    if is_exhaustive:
        print(run("go test -count 1 -v -run TestGetCosts .", module, env), end="")


def check(nodes: Nodes, is_exhaustive: bool) -> None:
    with new_nodes(nodes.binary) as secure:
        env = start_with_tls(secure)
        nodes.start_all()
        secure.wait_ready()
        env["LARDER_ENDPOINTS"] = ",".join(map(nodes.endpoint, range(3)))
        env["TEST_PEER_ENDPOINT"] = f"{nodes.address}:{nodes.port(0, 1)}"
        env["LARDER_BIN"] = nodes.binary
        check_page(nodes.home, env)
        check_module(env, is_exhaustive)
