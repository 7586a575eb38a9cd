"""Recorded series for the chart's alerts, and the alerts that each of them must cause.

Each case is an hour of a cluster of three nodes, with one sample a minute. It is `HEALTHY` but for
the series that it replaces. No other alert may fire at any time of the hour. The rules run every
two minutes, because that is faster, so short events are at even minutes.

Values are in promtool's notation: `1x3` is 1 1 1 1, `1+2x3` is 1 3 5 7, and `_x3` are three missing
samples. `None` removes a series.
"""

import json
import subprocess

NODE = 'namespace="cache",container="larder",pod="larder-%d"}'
VOLUME = 'namespace="cache",persistentvolumeclaim="data-larder-%d"}'
REPLICAS = 'kube_statefulset_replicas{namespace="cache",statefulset="larder"}'

CRONJOB = '{namespace="cache",cronjob="larder-backup"}'
DUE = "kube_cronjob_status_last_schedule_time" + CRONJOB
BACKED_UP = "kube_cronjob_status_last_successful_time" + CRONJOB
CREATED = "kube_cronjob_created" + CRONJOB
SUSPENDED = "kube_cronjob_spec_suspend" + CRONJOB

UP = "up{" + NODE
LEADER = 'larder_raft_role{role="leader",' + NODE
TERM = "larder_raft_term{" + NODE
LAG = "larder_raft_lag{" + NODE
LAG_SECONDS = "larder_raft_lag_seconds{" + NODE
ANSWERED = 'larder_requests_total{method="Set",code="OK",' + NODE
FAILED = 'larder_requests_total{method="Set",code="UNAVAILABLE",' + NODE
DISK_FULL = 'larder_requests_total{method="Set",code="RESOURCE_EXHAUSTED",' + NODE
CAP_REACHED = 'larder_limit_refusals_total{limit="cap_bytes",' + NODE
COMMANDS = "larder_redis_commands_total{" + NODE
NO_QUORUM = 'larder_redis_failures_total{code="MASTERDOWN",' + NODE
UNEVICTABLE = 'larder_keyspace_unevictable_ratio{keyspace="jobs",' + NODE
QUEUES = 'larder_keyspace_queue_evictions_total{keyspace="jobs",' + NODE
STRANGER = 'larder_peer_refused_total{reason="CLUSTER_MISMATCH",' + NODE
DAYS_LEFT = "larder_certificate_days_left{" + NODE
FAST_SYNCS = 'larder_log_sync_seconds_bucket{le="0.1",' + NODE
SLOW_SYNCS = 'larder_log_sync_seconds_bucket{le="1.0",' + NODE
SYNCS = 'larder_log_sync_seconds_bucket{le="+Inf",' + NODE
DISK_HUNG = "larder_disk_hung_seconds{" + NODE
DISK_USED = "larder_disk_bytes{" + NODE
DISK_FREE = "larder_disk_free_bytes{" + NODE
HEADROOM = "larder_disk_headroom_bytes{" + NODE
DISK_REFUSALS = "larder_disk_refusals_total{" + NODE
OOM = 'larder_redis_failures_total{code="OOM",' + NODE
DIFFERING = "larder_differing_members{" + NODE
FREE = "kubelet_volume_stats_available_bytes{" + VOLUME
SIZE = "kubelet_volume_stats_capacity_bytes{" + VOLUME


def each(series, values, nodes=(0, 1, 2)):
    """The same values for several nodes."""
    return {series % node: values for node in nodes}


HEALTHY = {
    **each(UP, "1x60"),
    **each(LEADER, "1x60", [0]),
    **each(LEADER, "0x60", [1, 2]),
    **each(TERM, "7x60"),
    **each(LAG, "0x60"),
    **each(LAG_SECONDS, "0x60"),
    **each(ANSWERED, "0+600x60"),
    **each(FAILED, "0x60"),
    **each(CAP_REACHED, "0x60"),
    **each(COMMANDS, "0+600x60"),
    **each(UNEVICTABLE, "0.79x60"),
    **each(DAYS_LEFT, "365x60"),
    **each(FAST_SYNCS, "0+600x60"),
    **each(SLOW_SYNCS, "0+600x60"),
    **each(SYNCS, "0+600x60"),
    **each(DISK_HUNG, "0x60"),
    **each(DIFFERING, "0x60"),
    **each(DISK_USED, "1000x60"),
    **each(DISK_FREE, "3000x60"),
    **each(HEADROOM, "2000x60"),
    **each(FREE, "3000x60"),
    **each(SIZE, "4000x60"),
}
NOTHING = dict.fromkeys(HEALTHY)
WITHOUT_NODE_2 = {series: None for series in HEALTHY if "larder-2" in series}

CASES = {
    "all is well": ({}, []),
    "kube-state-metrics runs, too": ({REPLICAS: "3x60"}, []),
    "all pods are down": (NOTHING | each(UP, "0x60"), ["LarderNoLeader", "LarderNodeDown"]),
    "no pod exists": (NOTHING, ["LarderNoLeader", "LarderNodeDown"]),
    "scaled to 0": (NOTHING | {REPLICAS: "0x60"}, []),
    "a node is down": (WITHOUT_NODE_2 | each(UP, "0x60", [2]), ["LarderNodeDown"]),
    "a pod is pending": (WITHOUT_NODE_2, ["LarderNodeDown"]),
    "scaled to 2 by kubectl": (WITHOUT_NODE_2 | {REPLICAS: "2x60"}, []),
    "scaled to 4 by kubectl, and a pod is pending": ({REPLICAS: "4x60"}, ["LarderNodeDown"]),
    "the majority is lost": (each(LEADER, "1x20 0x40", [0]), ["LarderNoLeader"]),
    "another node leads after an election": (
        each(LEADER, "1x20 0x40", [0]) | each(LEADER, "0x20 1x40", [1]) | each(TERM, "7x20 8x40"),
        [],
    ),
    "a node restarts": (each(TERM, "7x20 _ 0 7x40", [2]) | each(UP, "1x21 0 1x40", [2]), []),
    "all nodes restart": (each(TERM, "57x20 _ 0 58x40"), []),
    "an upgrade": (
        {
            UP % 2: "1x11 0 1x50",
            UP % 1: "1x13 0 1x50",
            UP % 0: "1x15 0 1x50",
            LEADER % 0: "1x13 0x50",
            LEADER % 1: "0x13 1x50",
            **each(TERM, "7x10 _ 0 7 8x50", [2]),
            **each(TERM, "7x12 _ 0 8x50", [1]),
            **each(TERM, "7x14 _ 0 8x50", [0]),
        },
        [],
    ),
    "a new cluster": (each(TERM, "0 1x60") | each(LEADER, "0 1x60", [0]), []),
    "an election every minute": (each(TERM, "7x20 8+1x40"), ["LarderElections"]),
    "a node applies too slowly": (each(LAG, "0x20 20000x40", [1]), ["LarderLag"]),
    "a node is behind a slow link": (
        each(LAG, "0x20 555x40", [1]) | each(LAG_SECONDS, "0x20 30x40", [1]),
        ["LarderLag"],
    ),
    "a node lags for a moment": (each(LAG_SECONDS, "0x20 30x3 0x40", [1]), []),
    "a node loads its data": (each(LAG, "0x20 20000x3 0x40", [1]), []),
    "a disk is slow": (each(FAST_SYNCS, "0+500x60", [1]), ["LarderSlowDisk"]),
    "a disk hangs": (each(DISK_HUNG, "0x20 10+60x40", [1]), ["LarderDiskHung"]),
    "a disk hangs for a moment": (each(DISK_HUNG, "0x20 10 0x40", [1]), []),
    "a member differs": (each(DIFFERING, "0x20 1x40", [0]), ["LarderMembersDiffer"]),
    "the disks are full": (each(DISK_FULL, "0x20 0+60x40", [0]), ["LarderWritesRefused"]),
    "a keyspace is full for Redis": (
        each(CAP_REACHED, "0x20 0+60x40", [0]),
        ["LarderWritesRefused"],
    ),
    "the disks are full for Redis": (
        each(DISK_REFUSALS, "0x20 0+6x40", [0]),
        ["LarderWritesRefused"],
    ),
    "Redis clients get OOM": (each(OOM, "0x20 0+6x40", [0]), ["LarderWritesRefused"]),
    "writes nearly stop before each snapshot, on a volume that is mostly free": (
        each(HEADROOM, "2000x20 " + "700 1500x4 " * 8, [1]),
        ["LarderDiskFillsUp"],
    ),
    "a starting node reports no disk": (
        each(HEADROOM, "2000x20 0x3 2000x40", [1])
        | each(DISK_FREE, "3000x20 0x3 3000x40", [1])
        | each(DISK_USED, "1000x20 0x3 1000x40", [1]),
        [],
    ),
    "one write was too much": (each(CAP_REACHED, "0x20 1x40", [0]), []),
    "many requests fail": (each(FAILED, "0x20 0+60x40"), ["LarderErrors"]),
    "few requests fail": (each(FAILED, "0x20 0+6x40"), []),
    "many Redis commands fail": (each(NO_QUORUM, "0x20 0+60x40"), ["LarderRedisErrors"]),
    "few Redis commands fail": (each(NO_QUORUM, "0x20 0+6x40"), []),
    "keys that cannot be evicted fill a keyspace on one shard": (
        each(UNEVICTABLE, "0.8x60", [0]),
        ["LarderKeyspaceFillsUp"],
    ),
    "one queue is evicted": (each(QUEUES, "0x20 1x40"), ["LarderQueuesEvicted"]),
    "a copied volume": (each(STRANGER, "0+6x60", [1]), ["LarderPeersRefused"]),
    "backups succeed": (
        {CREATED: "1x300", SUSPENDED: "0x300", DUE: "_x5 300x295", BACKED_UP: "_x6 310x294"},
        [],
    ),
    "a backup never ends": (
        {CREATED: "1x300", SUSPENDED: "0x300", DUE: "300x10 900x290", BACKED_UP: "310x300"},
        ["LarderBackupMissing"],
    ),
    "no backup has ever succeeded": (
        {CREATED: "1x300", SUSPENDED: "0x300", DUE: "300x300"},
        ["LarderBackupMissing"],
    ),
    "backups are suspended": (
        {CREATED: "1x300", SUSPENDED: "1x300", DUE: "900x300", BACKED_UP: "310x300"},
        [],
    ),
    "certificates expire": (each(DAYS_LEFT, "20x60"), ["LarderCertificatesExpire"]),
    "a volume fills up": (each(FREE, "3000-50x60", [2]), ["LarderVolumeFillsUp"]),
}


def second(series):
    """The same series for the pods and volumes of shard 1."""
    return {key.replace("larder-", "larder-shard1-"): values for key, values in series.items()}


SEES = ['larder_shard_up{shard="0",' + NODE, 'larder_shard_up{shard="1",' + NODE]
WAITING = 'larder_keyspace_move_waiting{keyspace="1",' + NODE
FROZEN = 'larder_keyspace_move_frozen{keyspace="1",' + NODE
ONE_OF_TWO = HEALTHY | each(SEES[0], "1x60") | each(SEES[1], "1x60")
# The terms of two shards have nothing to do with each other.
TWO_SHARDS = ONE_OF_TWO | second(ONE_OF_TWO | each(TERM, "90x60"))

# These replace series of `TWO_SHARDS`. A number after an alert is its label `shard`.
SHARD_CASES = {
    "both shards are well": ({}, []),
    "shard 1 loses its majority": (
        second(each(LEADER, "1x20 0x40", [0]) | each(SEES[1], "1x20 0x40"))
        | each(SEES[1], "1x20 0x40"),
        ["LarderNoLeader 1", "LarderShardDown 1"],
    ),
    "no pod of shard 0 exists": (
        dict.fromkeys(ONE_OF_TWO) | second(each(SEES[0], "0x60")),
        ["LarderNoLeader 0", "LarderNodeDown 0", "LarderShardDown 0"],
    ),
    "the shards do not reach each other": (
        each(SEES[1], "0x60") | second(each(SEES[0], "0x60")),
        ["LarderShardDown 0", "LarderShardDown 1"],
    ),
    "one node does not reach shard 1": (each(SEES[1], "0x60", [2]), []),
    "a pod of shard 1 is pending": (second(WITHOUT_NODE_2), ["LarderNodeDown 1"]),
    "shard 0 has an election every minute": (each(TERM, "7x20 8+1x40"), ["LarderElections 0"]),
    "a volume of shard 1 fills up": (
        second(each(FREE, "3000-50x60", [2])),
        ["LarderVolumeFillsUp 1"],
    ),
    "a keyspace moves": (each(WAITING, "_x18 1 1 0", [0]) | each(FROZEN, "_x20 1 0", [0]), []),
    "a move waits": (second(each(WAITING, "_x20 1x40", [0])), ["LarderMoveWaits"]),
    "a keyspace stays frozen": (each(FROZEN, "_x20 1x3 0", [0]), ["LarderKeyspaceFrozen"]),
}

# These replace series of `TWO_SHARDS`, with one sample in four minutes.
RARE_SCRAPE_CASES = {
    "one bad sample": (
        each(FROZEN, "_x4 1 0", [0])
        | each(LEADER, "1x4 0 1x20", [0])
        | each(DISK_HUNG, "0x4 10 0x20", [1])
        | each(CAP_REACHED, "0x4 1x20", [0]),
        [],
    ),
    "lasting faults": (
        each(FROZEN, "_x4 1x20", [0])
        | each(LEADER, "1x4 0x20", [0])
        | each(FAST_SYNCS, "0+500x60", [1])
        | each(FAILED, "0+60x60"),
        ["LarderKeyspaceFrozen", "LarderNoLeader 0", "LarderSlowDisk 0", "LarderErrors 0"],
    ),
}


def replicas(series):
    """The same series for the pods and volumes of the read replicas."""
    return {key.replace("larder-", "larder-replica-"): values for key, values in series.items()}


REPLICAS_UP = replicas(HEALTHY | each(LEADER, "0x60"))
# These replace series of `REPLICAS_UP`, with or without healthy voters in the release.
REPLICA_CASES = {
    "the read replicas are well": ({}, []),
    "a read replica is down": (replicas(each(UP, "0x60", [2])), ["LarderNodeDown"]),
    "a read replica is pending": (replicas(WITHOUT_NODE_2), ["LarderNodeDown"]),
    "the read replicas are cut off": (replicas(each(LAG_SECONDS, "0x20 60+60x40")), ["LarderLag"]),
    "no write waits for a read replica's disk": (replicas(each(FAST_SYNCS, "0+500x60")), []),
}
# A promoted standby has all alerts.
PROMOTED_CASES = {
    name: (replicas(CASES[name][0]), CASES[name][1])
    for name in ("all is well", "no pod exists", "a disk is slow", "a volume fills up")
}


def labels(alert):
    """The labels of an expected alert."""
    pairs = zip(("alertname", "shard"), alert.split())
    return "{" + ",".join(f'{name}="{value}"' for name, value in pairs) + "}"


def wrong(groups, folder, cases=CASES, healthy=HEALTHY, scrape="1m", evaluation="2m"):
    """Runs the rule groups in Prometheus' engine. Returns what promtool finds, or nothing."""
    (folder / "rules.json").write_text(json.dumps({"groups": groups}))
    tests = []
    for name, (changes, alerts) in cases.items():
        series = [
            {"series": key, "values": values}
            for key, values in (healthy | changes).items()
            if values
        ]
        # promtool shows the comment if the case fails.
        firing = 'max_over_time(ALERTS{alertstate="firing"}[1h])'
        fired = f"group by (alertname, shard) ({firing}) # {name}"
        expected = [{"labels": labels(alert), "value": 1} for alert in alerts]
        tests.append(
            {
                "name": name,
                "interval": scrape,
                "input_series": series,
                "promql_expr_test": [
                    {"expr": fired, "eval_time": "60m", "exp_samples": expected}
                ],
            }
        )
    suite = {"rule_files": ["rules.json"], "evaluation_interval": evaluation, "tests": tests}
    (folder / "suite.json").write_text(json.dumps(suite))
    done = subprocess.run(
        ["promtool", "test", "rules", folder / "suite.json"],
        capture_output=True,
        text=True,
        check=False,
    )
    return "" if done.returncode == 0 else done.stdout + done.stderr
