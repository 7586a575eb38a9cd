"""Each panel has data, sums over shards are right, and the expected alerts become active."""

import json
import socket
import subprocess
import urllib.parse
import urllib.request

import yaml
from harness import tools
from harness.timeouts import converges, eventually

PODS = ["larder-0", "larder-1", "larder-shard1-0"]
# Their series exist only during a move, or after a fault.
WITHOUT_DATA = {
    "Refused calls from other nodes",
    "Bytes copied by moves",
    "Moves that wait or are frozen",
}
MAX_MEMORY = 16 << 20


def render():
    """The chart's panels by title, and its rules."""
    values = "shards=2,metrics.dashboard.enabled=true,metrics.prometheusRule.enabled=true"
    command = ["helm", "template", "larder", "charts/larder", "-n", "cache", "--set", values]
    text = subprocess.check_output([*command, "-s", "templates/monitoring.yaml"])
    objects = {one["kind"]: one for one in yaml.safe_load_all(text) if one}
    (board,) = objects["ConfigMap"]["data"].values()
    panels = {panel["title"]: panel["targets"] for panel in json.loads(board)["panels"]}
    return panels, objects["PrometheusRule"]["spec"]


def start_shards(nodes):
    """Shard 0 has a read replica, so that a sum over pods would be wrong."""
    peer = [f"{n}={nodes.address}:{nodes.port(n, 1)}" for n in range(3)]
    common = {
        "SHARDS": f"0={nodes.endpoint(0)},1={nodes.endpoint(2)}",
        "MEMORY_LIMIT": "512Mi",
        "KEYSPACES": f"1:1Mi:noeviction,2:{MAX_MEMORY}:noeviction",
    }
    nodes.extra[0] = common | {"PEERS": ",".join(peer[:2]), "SEEDS": "0"}
    nodes.extra[1] = nodes.extra[0] | {"READ_REPLICA": "true"}
    nodes.extra[2] = common | {"PEERS": peer[2], "SHARD": 1}
    nodes.start_all()
    eventually("a spread keyspace", lambda: larder(nodes, "keyspace", "spread", "2"), 90)


def start_prometheus(nodes, rules):
    labels = {"namespace": "cache", "container": "larder"}
    targets = [
        {"targets": [f"{nodes.address}:{nodes.port(n, 2)}"], "labels": labels | {"pod": pod}}
        for n, pod in enumerate(PODS)
    ]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "2s"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [{"job_name": "larder", "static_configs": targets}],
    }
    (nodes.home / "rules.yml").write_text(json.dumps(rules))
    (nodes.home / "prometheus.yml").write_text(json.dumps(config))
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--log.level=error"]
    listen = f"--web.listen-address={nodes.address}:9090"
    return subprocess.Popen(["prometheus", *flags, listen], cwd=nodes.home)


def larder(nodes, *arguments):
    command = [nodes.binary, "--endpoints", nodes.endpoint(0), *arguments]
    return subprocess.run(command, capture_output=True, timeout=60).returncode == 0


def load(nodes):
    """Hits, misses, and writes to a full keyspace."""
    fills = [f"SET {n} {'x' * 20_000}" for n in range(70)]
    commands = ["SET key 1", "GET key", "GET absent", "SELECT 1", *fills, "QUIT", ""]
    with socket.create_connection((nodes.address, nodes.port(1, 3)), timeout=60) as client:
        client.sendall("\r\n".join(commands).encode())
        client.makefile("rb").read()
    larder(nodes, "get", "key")
    larder(nodes, "get", "key", "--keyspace", "absent")


def ask(nodes, path, **parameters):
    url = f"http://{nodes.address}:9090/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30) as got:
        return json.load(got)["data"]


def values(nodes, target):
    """The numbers of a panel's query, by keyspace."""
    query = target["expr"].replace("$namespace", "cache").replace("$job", "larder")
    result = ask(nodes, "query", query=query.replace("$__rate_interval", "1m"))["result"]
    pairs = [(one["metric"].get("keyspace"), one["value"][1]) for one in result]
    return {keyspace: float(value) for keyspace, value in pairs if value != "NaN"}


def judge(nodes, panels):
    load(nodes)
    for title, targets in panels.items():
        for target in targets:
            assert values(nodes, target) or title in WITHOUT_DATA, f"{title} has no data"
    ratio = values(nodes, panels["Hit ratio"][0])["default"]
    assert 0.5 < ratio < 0.9, f"two of three reads are hits, not {ratio}"
    # A spread keyspace has its max memory on each shard.
    limits = values(nodes, panels["Keyspaces and their max memory"][1])
    assert (limits["1"], limits["2"]) == (1 << 20, 2 * MAX_MEMORY), limits
    rules = [rule for group in ask(nodes, "rules")["groups"] for rule in group["rules"]]
    assert not (broken := [rule for rule in rules if rule["health"] != "ok"]), broken
    active = {rule["name"] for rule in rules if rule["alerts"]}
    assert {"LarderKeyspaceFillsUp", "LarderRedisErrors", "LarderWritesRefused"} <= active, active
    assert not {"LarderNoLeader", "LarderShardDown"} & active, active
    return True


def test_monitoring(nodes):
    tools.prometheus_program("prometheus")
    panels, rules = render()
    start_shards(nodes)
    with start_prometheus(nodes, rules) as prometheus:
        try:
            eventually("a scrape", lambda: values(nodes, {"expr": "up == 1"}), 90)
            converges("right panels and alerts", lambda: judge(nodes, panels), 120)
        finally:
            prometheus.kill()
    print(f"{len(panels)} panels and all alerts were evaluated")
