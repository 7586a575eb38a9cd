"""redis_exporter reads the metrics of one node."""

import re
import subprocess
import urllib.request

from harness.nodes import Nodes
from harness.resp import Connection
from harness.timeouts import eventually


def scrape(binary: str, nodes: Nodes) -> dict[str, float]:
    """The metrics by name, with their labels."""
    web = f"{nodes.address}:9121"
    exporter = subprocess.Popen(
        [binary, f"--redis.addr=redis://{nodes.address}:{nodes.port(0, 3)}"]
        + [f"--web.listen-address={web}", "--log-level=error"]
    )
    try:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        text = eventually("metrics", lambda: opener.open(f"http://{web}/metrics", timeout=5).read())
    finally:
        exporter.kill()
        exporter.wait()
    found = re.findall(r"^(redis_\S+) (\S+)$", text.decode(), re.MULTILINE)
    return {name: float(value) for name, value in found}


def check(binary: str, nodes: Nodes) -> None:
    nodes.start_all()
    client = Connection(nodes.address, nodes.port(0, 3))
    for number in range(5):
        client.ask("SET", f"key:{number}", "x" * 1000, *(["EX", 600] if number < 2 else []))
    for number in range(7):
        client.ask("GET", f"key:{number}")
    metrics = scrape(binary, nodes)
    exact = {
        "redis_up": 1,
        "redis_keyspace_hits_total": 5,
        "redis_keyspace_misses_total": 2,
        'redis_db_keys{db="db0"}': 5,
        'redis_db_keys_expiring{db="db0"}': 2,
    }
    found = {name: metrics.get(name) for name in exact}
    assert found == exact, f"{found} instead of {exact}"
    ranges = {
        "redis_memory_used_bytes": (5_000, 50_000),
        "redis_memory_used_rss_bytes": (5e6, 1e9),
        "redis_connected_clients": (1, 3),
        "redis_commands_processed_total": (12, 30),
        "redis_net_input_bytes_total": (5_000, 50_000),
        "redis_uptime_in_seconds": (0, 600),
        "redis_cpu_user_seconds_total": (0.01, 600),
    }
    for name, (least, most) in ranges.items():
        value = metrics.get(name)
        assert value is not None and least <= value <= most, f"{name} is {value}"
    print(f"redis_exporter: read {len(metrics)} metrics of a node, {len(exact) + len(ranges)} are right")
