"""The drill for the loss of a namespace and of a region, and a short part of it."""

import time
from collections.abc import Callable

from .bucket import Bucket
from .production import define_monitoring, values
from .regions import Regions
from .rotation import rotate
from .run import Run, step
from .site import say

# Each phase also works without those before it.
PHASES = ["import", "restore", "replicas", "standby", "rotation", "promotion"]


@step(
    "bucket",
    "a backup goes to an S3 bucket, the namespace is deleted, and a new release restores it once",
    alone=True,
    nodes=True,
    values=lambda run: [values(run, "production")],
)
def bucket(run: Run) -> None:
    # Another step may define and delete the kinds of the Prometheus operator at the same time.
    metrics = {kind: {"enabled": False} for kind in ("podMonitor", "prometheusRule")}
    first = Bucket(run, 1, {"metrics": metrics})
    first.lose_and_restore()
    first.apply_again()


@step(
    "disaster",
    "production.yaml by the manual: import from a full Valkey, restore from a bucket, add read "
    "replicas and a standby, rotate tokens and CA, lose the first region, promote the standby",
    alone=True,
    nodes=True,
    slow=True,
    values=lambda run: [values(run, "production")],
)
def disaster(run: Run) -> None:
    define_monitoring(run)
    regions = Regions(run)
    first = regions.first
    actions: dict[str, list[Callable]] = {
        "import": [first.import_from_valkey],
        "restore": [first.lose_and_restore, first.apply_again, first.back_up_beside],
        "replicas": [regions.add_read_replicas],
        "standby": [regions.standby],
        "rotation": [lambda: rotate(regions)],
        "promotion": [regions.promote],
    }
    for phase in [phase for phase in PHASES if phase in run.options.phases]:
        began = time.monotonic()
        for action in actions[phase]:
            action()
        say(f"the phase `{phase}` took {time.monotonic() - began:.0f} s")
