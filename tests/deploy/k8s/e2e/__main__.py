"""The command line of `tests/deploy/k8s/run`."""

import argparse
import re
import shutil
import signal
import sys
import traceback
from pathlib import Path

# Most of these only register their steps.
from . import (  # noqa: F401
    disaster,
    drill,
    examples,
    failover,
    faults,
    gitops,
    memory,
    planted,
    production,
    roles,
    shards,
    spread,
    steps,
)
from .kube import Failed, command
from .load import Load
from .run import STEPS, Run

CHART = Path(__file__).parents[4] / "charts" / "larder"
IMAGE = r".+:[A-Za-z0-9_][A-Za-z0-9_.-]*"


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="tests/deploy/k8s/run",
        description="Tests Larder's chart and image on the cluster of KUBECONFIG, under load and "
        "with faults. Needs kubectl; installs helm and Python packages if they are missing. "
        "Creates its own namespaces and removes them. The step `drain` marks all machines "
        "unschedulable for some seconds. Only --node-tool affects anything else outside these "
        "namespaces.",
    )
    parser.add_argument(
        "--image",
        default="larder.test/larder:dev",
        metavar="NAME:TAG",
        help="the image under test; default: %(default)s",
    )
    parser.add_argument(
        "--earlier-image",
        action="append",
        default=[],
        metavar="COMMIT=NAME:TAG",
        help="the image of an earlier release; may be repeated. The step `shards` upgrades "
        f"{shards.EARLIER}, and `spread` {spread.EARLIER}; without its image, a step is skipped",
    )
    parser.add_argument(
        "--binary",
        type=Path,
        metavar="FILE",
        help="the image's `larder`, to run on this host; without it, the step `drill` is skipped",
    )
    parser.add_argument(
        "--object-store",
        type=Path,
        metavar="DIR",
        help="the output of tests/tools/object-store; without it, the steps `bucket` and "
        "`disaster` are skipped",
    )
    parser.add_argument(
        "--valkey", metavar="FILE", help="valkey-server, from which the step `disaster` imports"
    )
    parser.add_argument(
        "--phases",
        default=",".join(disaster.PHASES),
        metavar="PHASE,...",
        help="only these phases of the step `disaster`; default: %(default)s",
    )
    parser.add_argument(
        "--namespace",
        default="larder-e2e",
        help="the prefix of its namespaces",
    )
    parser.add_argument("--only", metavar="STEP,...", help="only these steps")
    parser.add_argument("--without", default="", metavar="STEP,...", help="not these steps")
    parser.add_argument(
        "--short",
        action="store_true",
        help="without the slow steps, and those that show again what others show",
    )
    parser.add_argument(
        "--no-node-faults", action="store_true", help="without the steps that need --node-tool"
    )
    parser.add_argument("--list", action="store_true", help="names the steps")
    parser.add_argument(
        "--dry-run",
        action="store_true",
        help="prints each step, renders its values, and checks that the client finds a lost write; "
        "needs no cluster",
    )
    parser.add_argument(
        "--node-tool",
        metavar="PATH",
        help="the program that stops, cuts off and starts machines: `PATH node NAME "
        "stop|start|powercut|cut|join`, `PATH part A B`, `PATH heal`; without it, these steps are "
        "skipped",
    )
    parser.add_argument(
        "--cluster-domain",
        default="",
        metavar="NAME",
        help="the cluster's DNS domain, if it is not cluster.local",
    )
    parser.add_argument(
        "--reach",
        choices=["auto", "direct", "forward"],
        default="auto",
        help="how the client reaches pods: by address or by kubectl port-forward; auto tries both",
    )
    parser.add_argument(
        "--pause",
        type=float,
        default=Load.pause_seconds,
        metavar="SECONDS",
        help="between two requests of each writer and reader; default: %(default)s",
    )
    parser.add_argument(
        "--keep",
        action="store_true",
        help="leaves its namespaces and the last installation on the cluster",
    )
    parser.add_argument("--out", metavar="FILE", help="writes the table there too")
    parser.add_argument(
        "--chart",
        type=Path,
        default=CHART,
        metavar="DIR",
        help="the chart under test; default: charts/larder",
    )
    parser.add_argument("--helm", default="helm", help=argparse.SUPPRESS)
    chosen = parser.parse_args()
    if not re.fullmatch(IMAGE, chosen.image):
        parser.error(f"--image {chosen.image}: write it as NAME:TAG")
    chosen.earlier_images = {}
    for given in chosen.earlier_image:
        commit, _, image = given.partition("=")
        if commit not in (shards.EARLIER, spread.EARLIER) or not re.fullmatch(IMAGE, image):
            parser.error(f"--earlier-image {given}: write it as {shards.EARLIER}=NAME:TAG")
        chosen.earlier_images[commit] = image
    names = [step.name for step in STEPS]
    wanted = [name for name in (chosen.only or "").split(",") if name]
    excluded = [name for name in chosen.without.split(",") if name]
    unknown = [name for name in wanted + excluded if name not in names]
    if unknown:
        parser.error(f"there is no step {', '.join(unknown)}; --list names them")
    chosen.phases = chosen.phases.split(",")
    if not set(chosen.phases) <= set(disaster.PHASES):
        parser.error(f"--phases: choose among {', '.join(disaster.PHASES)}")
    chosen.steps = [
        step
        for step in STEPS
        if step.name in wanted or not wanted and not (chosen.short and (step.again or step.slow))
        if step.name not in excluded and not (chosen.no_node_faults and step.nodes)
    ]
    if chosen.node_tool and not shutil.which(chosen.node_tool):
        parser.error(f"--node-tool {chosen.node_tool}: there is no such program")
    return chosen


def stopped(number, _frame):
    """Turns a signal into an exception, so that a stopped run also removes what it made."""
    raise KeyboardInterrupt(signal.Signals(number).name)


def main() -> int:
    chosen = options()
    if chosen.list:
        for step in chosen.steps:
            print(f"{step.name:27}{step.what}{' (needs --node-tool)' if step.nodes else ''}")
        return 0
    Load.pause_seconds = chosen.pause
    run = Run(chosen, chosen.chart)
    if chosen.dry_run:
        return 1 if planted.main() + run.dry(chosen.steps) else 0
    signal.signal(signal.SIGTERM, stopped)
    try:
        nodes = command("kubectl", "get", "nodes", "--output", "name", timeout=30).stdout.split()
    except (Failed, FileNotFoundError) as error:
        print(f"tests/deploy/k8s/run: no cluster answers: {error}; set KUBECONFIG", file=sys.stderr)
        return 2
    print(
        f"{len(chosen.steps)} steps with {chosen.image} on {len(nodes)} nodes, "
        f"in namespaces {run.namespace}...",
        flush=True,
    )
    try:
        return 1 if run.all(chosen.steps) else 0
    except KeyboardInterrupt:
        print("tests/deploy/k8s/run: stopped", file=sys.stderr)
        return 130
    except Exception:
        # Exit code 1 says that all steps ran.
        traceback.print_exc()
        return 3


if __name__ == "__main__":
    sys.exit(main())
