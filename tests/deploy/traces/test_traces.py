"""Requests through real nodes, and the spans that the OpenTelemetry Collector gets of them."""

import base64
import json
import os
import secrets
import shutil
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer

import grpc
from larder.v1 import cache_pb2, cache_pb2_grpc
import pytest
from harness import tools
from harness.fixtures import with_generated_stubs
from harness.nodes import Nodes
from harness.timeouts import TimedOut, converges, eventually

pytestmark = pytest.mark.lane("traces", command=with_generated_stubs)

KEY, VALUE = "the-key-of-somebody", "the-value-of-somebody"
WRITE = {"proposal queue", "disk", "quorum", "apply"}
#: The collector's ports, on the nodes' own loopback address.
GRPC, HTTP = 7497, 7498


class Collector:
    def __init__(self, file: Path):
        self.file = file

    def spans(self) -> list[dict]:
        """All spans so far, each with the attributes of its resource."""
        lines = self.file.read_text().split("\n")[:-1]
        return [
            span | {"resource": values(of_node["resource"])}
            for line in lines
            for of_node in json.loads(line)["resourceSpans"]
            for scope in of_node["scopeSpans"]
            for span in scope["spans"]
        ]

    def trace(self, is_root, names: set[str]) -> dict[str, dict]:
        """Waits for a trace with a root and these other spans. Returns its spans by name."""

        def whole() -> dict[str, dict]:
            spans = self.spans()
            root = next((span for span in spans if is_root(span)), None)
            assert root, {span["name"] for span in spans}
            found = [span for span in spans if span["traceId"] == root["traceId"]]
            assert names <= {span["name"] for span in found}, [span["name"] for span in found]
            ids = {span["spanId"] for span in found}
            assert all(span is root or span["parentSpanId"] in ids for span in found), found
            return {span["name"]: span for span in found} | {"root": root}

        return converges("a whole trace", whole)


def values(owner: dict) -> dict:
    return {one["key"]: next(iter(one["value"].values())) for one in owner.get("attributes", [])}


@contextmanager
def collector(nodes: Nodes, tls: dict | None = None):
    file = nodes.home / "spans.json"
    protocols = {
        name: {"endpoint": f"{nodes.address}:{port}"} | ({"tls": tls} if tls else {})
        for name, port in (("grpc", GRPC), ("http", HTTP))
    }
    settings = {
        "receivers": {"otlp": {"protocols": protocols}},
        "exporters": {"file": {"path": str(file), "flush_interval": "50ms"}},
        "service": {
            "telemetry": {"metrics": {"level": "none"}, "logs": {"level": "warn"}},
            "pipelines": {"traces": {"receivers": ["otlp"], "exporters": ["file"]}},
        },
    }
    (config := nodes.home / "collector.yaml").write_text(json.dumps(settings))
    with subprocess.Popen([os.environ["COLLECTOR"], "--config", config]) as process:
        try:
            for port in (GRPC, HTTP):
                eventually("the collector", lambda port=port: listens(nodes.address, port))
            yield Collector(file)
        finally:
            process.kill()


def listens(address: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0


def start(nodes: Nodes, ordinal: int, **variables: str) -> None:
    """Starts a node with these variables, each after `OTEL_`."""
    variables = {"BSP_SCHEDULE_DELAY": "50", "RESOURCE_ATTRIBUTES": f"node={ordinal}"} | variables
    os.environ.update({f"OTEL_{name}": value for name, value in variables.items()})
    nodes.start(ordinal)
    for name in variables:
        del os.environ[f"OTEL_{name}"]


def start_alone(nodes: Nodes, **variables: str) -> None:
    """Starts a node without data, which leads at once. After a restart, it waits to be elected."""
    shutil.rmtree(nodes.home / "data-0", ignore_errors=True)
    nodes.peers = nodes.peers.split(",")[0]
    start(nodes, 0, **variables)
    nodes.wait_ready()


def larder(nodes: Nodes, *arguments: str) -> str:
    env = {name: value for name, value in os.environ.items() if not name.startswith("LARDER_")}
    command = [nodes.binary, "--endpoints", nodes.endpoint(0), *arguments]
    return subprocess.run(command, env=env, check=True, capture_output=True, text=True).stdout


def call(nodes: Nodes, ordinal: int, method: str, request, sampled: str = "01"):
    """Makes a call within a new trace. Returns what recognizes its span."""
    trace, parent = secrets.token_hex(16), secrets.token_hex(8)
    with grpc.insecure_channel(nodes.endpoint(ordinal)) as channel:
        metadata = [("traceparent", f"00-{trace}-{parent}-{sampled}")]
        answer = getattr(cache_pb2_grpc.CacheStub(channel), method)(
            request, metadata=metadata, timeout=10
        )
        if method == "Pipeline":
            list(answer)
    return lambda span: (span["traceId"], span.get("parentSpanId")) == (trace, parent)


def write(**more) -> cache_pb2.SetRequest:
    return cache_pb2.SetRequest(key=KEY.encode(), value=VALUE.encode(), **more)


def redis(nodes: Nodes, ordinal: int, command: str) -> None:
    with socket.create_connection((nodes.address, nodes.port(ordinal, 3)), 10) as client:
        client.sendall(f"{command}\r\n".encode())
        assert client.recv(1) not in (b"", b"-"), command


def a_trace_shows_each_wait(nodes: Nodes) -> None:
    """Three nodes, with both protocols and with compression."""
    http = {"EXPORTER_OTLP_ENDPOINT": f"http://{nodes.address}:{HTTP}"}
    over_grpc = {"EXPORTER_OTLP_ENDPOINT": f"http://{nodes.address}:{GRPC}"}
    gzip = {"EXPORTER_OTLP_COMPRESSION": "gzip"}
    with collector(nodes) as got:
        start(nodes, 0, **http)
        start(nodes, 1, **http, **gzip)
        start(nodes, 2, **over_grpc, **gzip, EXPORTER_OTLP_PROTOCOL="grpc")
        nodes.wait_ready()
        converges("node 0 as the leader", lambda: larder(nodes, "transfer-leader", "0") == "")
        unsampled = call(nodes, 1, "Set", write(), sampled="00")
        for follower in (1, 2):
            spans = got.trace(call(nodes, follower, "Set", write()), {"forward"} | WRITE)
            assert spans["root"]["name"] == "larder.v1.Cache/Set"
            assert values(spans["root"])["rpc.grpc.status_code"] == "0"
            assert spans["root"]["resource"]["service.name"] == "larder"
            places = {name: spans[name]["resource"]["node"] for name in ("forward", "disk")}
            assert places == {"forward": str(follower), "disk": "0"}
            times = [
                int(spans[name][f"{end}TimeUnixNano"])
                for name, end in [("root", "start"), ("quorum", "start"), ("apply", "start")]
                + [("apply", "end")]
            ]
            assert times == sorted(times), times
        got.trace(call(nodes, 1, "Get", cache_pb2.GetRequest(key=KEY.encode())), {"read index"})
        batch = cache_pb2.BatchRequest(operations=[cache_pb2.BatchOperation(set=write())] * 500)
        got.trace(call(nodes, 0, "Batch", batch), {"admission"} | WRITE)
        pipeline = iter([cache_pb2.PipelineRequest(id=1, set=write())])
        got.trace(call(nodes, 0, "Pipeline", pipeline), {"pipeline operations"} | WRITE)

        redis(nodes, 2, f"SET {KEY} {VALUE}")
        got.trace(lambda span: span["name"] == "set", {"forward"} | WRITE)
        redis(nodes, 2, f"XADD {KEY}-stream * {KEY} {VALUE}")
        got.trace(lambda span: span["name"] == "xadd", {"forward", "transaction"} | WRITE)
        assert not any(map(unsampled, got.spans()))
        assert not any(secret in got.file.read_text() for secret in (KEY, VALUE))
        # Heartbeats and expiry begin no traces.
        roots = {span["name"] for span in got.spans() if not span.get("parentSpanId")}
        assert all(name.startswith("larder.v1.") for name in roots - {"set", "xadd"}), roots


def a_trace_goes_on_in_another_shard(nodes: Nodes) -> None:
    shards = ",".join(f"{shard}={nodes.endpoint(shard)}" for shard in (0, 1))
    with collector(nodes) as got:
        for shard in (0, 1):
            peers = f"0={nodes.address}:{nodes.port(shard, 1)}"
            nodes.extra[shard] = {"NAME": 0, "PEERS": peers, "SHARD": shard, "SHARDS": shards}
            start(nodes, shard, EXPORTER_OTLP_ENDPOINT=f"http://{nodes.address}:{HTTP}")
        nodes.wait_ready()
        larder(nodes, "keyspace", "create", "far", "--max-memory", "16MiB", "--shard", "1")
        spans = got.trace(call(nodes, 0, "Set", write(keyspace="far")), {"another shard"} | WRITE)
        assert values(spans["another shard"]) == {"larder.shard": "1"}

        # The trace can also have a write of node 0, which commits its first contact with a shard.
        def is_written_there() -> bool:
            found = [span for span in got.spans() if span["traceId"] == spans["root"]["traceId"]]
            return WRITE <= {span["name"] for span in found if span["resource"]["node"] == "1"}

        converges("the spans of the write on node 1", is_written_there)


def the_last_spans_arrive_over_tls(nodes: Nodes) -> None:
    keys = nodes.home / "keys"
    larder(nodes, "init-keys", str(keys), "--host", nodes.address)
    tls = {"cert_file": str(keys / "tls.crt"), "key_file": str(keys / "tls.key")}
    with collector(nodes, tls) as got:
        for protocol, port in (("grpc", GRPC), ("http/protobuf", HTTP)):
            start_alone(
                nodes,
                EXPORTER_OTLP_ENDPOINT=f"https://{nodes.address}:{port}",
                EXPORTER_OTLP_PROTOCOL=protocol,
                EXPORTER_OTLP_CERTIFICATE=str(keys / "ca.crt"),
                SERVICE_NAME="cache",
                BSP_SCHEDULE_DELAY="3600000",
            )
            is_root = call(nodes, 0, "Set", write())
            node = nodes.processes.pop(0)
            node.terminate()
            assert node.wait(30) == 0
            assert got.trace(is_root, WRITE)["root"]["resource"]["service.name"] == "cache"


def no_span_is_lost_after_the_collector_has_closed_its_connections(nodes: Nodes) -> None:
    endpoint = f"http://{nodes.address}:{GRPC}"
    start_alone(nodes, EXPORTER_OTLP_ENDPOINT=endpoint, EXPORTER_OTLP_PROTOCOL="grpc")
    for _ in range(3):
        with collector(nodes) as got:
            got.trace(call(nodes, 0, "Set", write()), WRITE)
        got.file.unlink()


def variables_are_read_as_specified(nodes: Nodes) -> None:
    ignored = {
        "TRACES_SAMPLER_ARG": "1%",
        "EXPORTER_OTLP_TRACES_TIMEOUT": "10s",
        "EXPORTER_OTLP_COMPRESSION": "snappy",
        "EXPORTER_OTLP_HEADERS": "authorization: s3cret",
        "SDK_DISABLED": "1",
    }
    with collector(nodes) as got:
        start_alone(
            nodes,
            EXPORTER_OTLP_ENDPOINT=f"http://{nodes.address}:{HTTP}",
            EXPORTER_OTLP_TIMEOUT="0",
            TRACES_SAMPLER="TraceIdRatio",
            RESOURCE_ATTRIBUTES="team=a%2Cb",
            **ignored,
        )
        said = (nodes.home / "node-0.log").read_text()
        assert all(f"OTEL_{name} " in said for name in ignored) and "s3cret" not in said, said
        spans = got.trace(call(nodes, 0, "Set", write(), sampled="00"), WRITE)
        assert spans["root"]["resource"]["team"] == "a,b"


def credentials_are_sent_as_headers(nodes: Nodes) -> None:
    """An empty variable hides no other, and the URL's user is no part of the host."""
    basic = "Basic " + base64.b64encode(b"ada:s3cret@home").decode()
    for protocol in ("grpc", "http/protobuf"):
        seen = []
        with receiver(nodes, protocol, seen) as address:
            start_alone(
                nodes,
                EXPORTER_OTLP_ENDPOINT=f"http://ada:s3cret%40home@{address}",
                EXPORTER_OTLP_PROTOCOL=protocol,
                EXPORTER_OTLP_HEADERS="x-team=a%2Cb",
                EXPORTER_OTLP_TRACES_HEADERS="",
            )
            call(nodes, 0, "Set", write())
            eventually("an export", lambda seen=seen: bool(seen))
            node = nodes.processes.pop(0)
            node.terminate()
            assert node.wait(30) == 0
        headers = seen[0]
        assert (headers.get("x-team"), headers.get("authorization")) == ("a,b", basic), headers
        # gRPC does not show the authority to its handlers.
        assert protocol == "grpc" or headers["host"] == address, headers
    assert "s3cret" not in (nodes.home / "node-0.log").read_text()


@contextmanager
def receiver(nodes: Nodes, protocol: str, seen: list[dict]):
    """Takes exports at the address that it yields, and adds their headers to `seen`."""

    class Http(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["content-length"]))
            seen.append({name.lower(): value for name, value in self.headers.items()})
            self.send_response_only(200)
            self.end_headers()

    class Grpc(grpc.GenericRpcHandler):
        def service(self, details):
            seen.append(dict(details.invocation_metadata))
            return grpc.unary_unary_rpc_method_handler(lambda *_: b"")

    with ThreadPoolExecutor(2) as pool:
        if protocol == "grpc":
            server = grpc.server(pool, handlers=[Grpc()])
            port, stop = server.add_insecure_port(f"{nodes.address}:0"), lambda: server.stop(None)
            server.start()
        else:
            server = TCPServer((nodes.address, 0), Http)
            port, stop = server.server_address[1], server.shutdown
            pool.submit(server.serve_forever)
        try:
            yield f"{nodes.address}:{port}"
        finally:
            stop()


def a_collector_that_hangs_costs_only_spans(nodes: Nodes) -> None:
    for protocol in ("grpc", "http/protobuf"):
        (log := nodes.home / "node-0.log").write_text("")
        # The kernel accepts connections, and nobody reads them.
        with socket.create_server((nodes.address, 0)) as silent:
            endpoint = f"http://{nodes.address}:{silent.getsockname()[1]}"
            variables = {"EXPORTER_OTLP_ENDPOINT": endpoint, "EXPORTER_OTLP_PROTOCOL": protocol}
            start_alone(nodes, **variables, EXPORTER_OTLP_TIMEOUT="3000")
            load = ["bench", "--workload", "set", "--keys", "100", "--duration", "2s"]
            # It fails if a request does.
            larder(nodes, *load, "--warm-up", "0s")
            eventually("a warning", lambda log=log: "spans are dropped" in log.read_text())
            node, begun = nodes.processes.pop(0), time.monotonic()
            node.terminate()
            assert node.wait(30) == 0
            seconds = time.monotonic() - begun
            assert log.read_text().count("spans are dropped") == 1, log.read_text()
            if seconds >= 10:
                raise TimedOut(f"the node took {seconds:.1f} s to stop")


def nothing_is_exported_unless_the_variables_say_so(nodes: Nodes) -> None:
    with socket.create_server((nodes.address, 0)) as server:
        endpoint = {"EXPORTER_OTLP_ENDPOINT": f"http://{nodes.address}:{server.getsockname()[1]}"}
        for variables, warning in [
            ({}, ""),
            (endpoint | {"SDK_DISABLED": "true"}, ""),
            (endpoint | {"TRACES_EXPORTER": "none"}, ""),
            (endpoint | {"TRACES_EXPORTER": "zipkin"}, "give otlp or none"),
            (endpoint | {"EXPORTER_OTLP_PROTOCOL": "http/json"}, "give http/protobuf or grpc"),
            (endpoint | {"BSP_MAX_QUEUE_SIZE": "99999999999999"}, "from 1 to 65536"),
            (endpoint | {"TRACES_SAMPLER": "bogus"}, "such as parentbased_traceidratio"),
            ({"EXPORTER_OTLP_ENDPOINT": "no url"}, "such as http://collector:4318"),
        ]:
            (log := nodes.home / "node-0.log").write_text("")
            start_alone(nodes, **variables)
            call(nodes, 0, "Set", write())
            node = nodes.processes.pop(0)
            node.terminate()
            assert node.wait(30) == 0
            said = log.read_text()
            assert warning in said and ("traces" in said) == bool(warning), said
        server.setblocking(False)
        try:
            raise AssertionError(f"a node has connected: {server.accept()}")
        except BlockingIOError:
            pass


TESTS = [
    a_trace_shows_each_wait,
    a_trace_goes_on_in_another_shard,
    the_last_spans_arrive_over_tls,
    no_span_is_lost_after_the_collector_has_closed_its_connections,
    variables_are_read_as_specified,
    credentials_are_sent_as_headers,
    a_collector_that_hangs_costs_only_spans,
    nothing_is_exported_unless_the_variables_say_so,
]


@pytest.fixture(autouse=True)
def compiled_collector(monkeypatch: pytest.MonkeyPatch) -> None:
    def build(home: Path) -> None:
        command = "go", "build", "-buildvcs=false", "-o", home / "collector"
        tools.install("the collector", *command, cwd=source, env=os.environ | {"CGO_ENABLED": "0"})

    source = Path(__file__).with_name("collector")
    home = tools.cached("collector", build, *sorted(source.iterdir()))
    monkeypatch.setenv("COLLECTOR", str(home / "collector"))


@pytest.mark.parametrize("check", TESTS)
def test_traces(check, nodes: Nodes) -> None:
    check(nodes)
