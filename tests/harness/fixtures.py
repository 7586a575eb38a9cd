"""The fixtures that all Python tests share. A failed test shows the logs of its nodes."""

import os
import sys
import tempfile
import zipfile
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from harness import tools
from harness.installation import fast_directory
from harness.nodes import Nodes

#: The nodes of the fixtures that are set up.
ACTIVE: list[Nodes] = []
#: The directory from which this process imports `larder`.
SITE = pytest.StashKey[Path]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seed", type=int, default=0, help="the seed of `routes` and `roundtrip`")
    parser.addoption("--cases", default="", help="selects the cases of `amplify` or `routes`")
    parser.addoption("--kill-after", type=int, help="the bytes after which a sale loses its node")


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Makes `larder` importable: the library as its wheel has it, or only generated stubs."""
    temporary = tempfile.TemporaryDirectory(prefix="larder-site-")
    early_config.add_cleanup(temporary.cleanup)
    early_config.stash[SITE] = site = Path(temporary.name)
    if os.environ.pop("TESTS_GENERATED_STUBS", ""):
        protos = (tools.ROOT / "proto/larder/v1").glob("*.proto")
        outputs = f"--python_out={site}", f"--grpc_python_out={site}"
        protoc = sys.executable, "-m", "grpc_tools.protoc", f"-I{tools.ROOT / 'proto'}"
        tools.output(*protoc, *outputs, *protos)
    else:
        build = "import sys, flit_core.buildapi as api; print(api.build_wheel(sys.argv[1]))"
        name = tools.output(sys.executable, "-c", build, site, cwd=tools.ROOT / "clients/python")
        with zipfile.ZipFile(site / name) as wheel:
            wheel.extractall(site)
    sys.path.insert(0, str(site))
    # The caller's clusters and collectors must not affect the tests.
    os.environ["KUBECONFIG"] = os.devnull
    for name in [name for name in os.environ if name.startswith("OTEL_")]:
        del os.environ[name]


def with_generated_stubs() -> list[str]:
    """The command of a lane whose `larder` has only what protoc generates from the protos."""
    return ["env", "TESTS_GENERATED_STUBS=1"]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    for nodes in ACTIVE if report.failed else []:
        crashed = [ordinal for ordinal, process in nodes.processes.items() if process.poll()]
        # A wait for a node that has crashed runs out, but the crash is the failure.
        violation = f"\nTEST VIOLATION: the nodes {crashed} have crashed" * bool(crashed)
        report.sections.append(("The nodes said", nodes.logs() + violation))
    return report


@contextmanager
def directory(parent: str | None = None) -> Iterator[Path]:
    """A temporary directory. Its path is short enough for Unix sockets, unlike pytest's."""
    with tempfile.TemporaryDirectory(prefix="larder-", dir=parent) as path:
        yield Path(path)


@contextmanager
def new_nodes[T: Nodes](binary: str, kind: type[T] = Nodes, **options) -> Iterator[T]:
    """Nodes that have not started yet, in a directory of their own. They are killed at the end."""
    with directory() as home, kind(binary, home, **options) as nodes:
        ACTIVE.append(nodes)
        try:
            yield nodes
        except Exception:
            print(f"The nodes said:\n{nodes.logs()}", file=sys.stderr)
            raise
        finally:
            ACTIVE.remove(nodes)


@contextmanager
def shown_at_failure(log: Path, characters: int = 8000) -> Iterator[Path]:
    """Prints the end of a program's log if the block fails."""
    try:
        yield log
    except Exception:
        if log.exists():
            print(f"--- {log.name}\n{log.read_text(errors='replace')[-characters:]}")
        raise


@pytest.fixture(autouse=True)
def restored_environment() -> Iterator[None]:
    """A test may change its environment variables."""
    with patch.dict(os.environ):
        yield


@pytest.fixture(scope="session")
def is_exhaustive(pytestconfig: pytest.Config) -> bool:
    return pytestconfig.option.exhaustive


@pytest.fixture(scope="module")
def binary(request: pytest.FixtureRequest) -> str:
    """$LARDER_BIN, or a new build. That is a release if the file has the marker `optimized`."""
    return tools.larder_binary(bool(request.node.get_closest_marker("optimized")))


@pytest.fixture
def home() -> Iterator[Path]:
    with directory() as path:
        yield path


@pytest.fixture
def fast_home() -> Iterator[Path]:
    """A directory in memory, if the machine has enough."""
    with directory(fast_directory()) as path:
        yield path


@pytest.fixture
def nodes(binary: str) -> Iterator[Nodes]:
    """Three nodes, which the test configures and starts."""
    with new_nodes(binary) as found:
        yield found


@pytest.fixture
def started_nodes(nodes: Nodes) -> Nodes:
    """Three nodes that are ready."""
    nodes.start_all()
    return nodes


@pytest.fixture(scope="session")
def redis_server() -> str:
    """The Redis of the system's packages."""
    return tools.system_program("redis-server")
