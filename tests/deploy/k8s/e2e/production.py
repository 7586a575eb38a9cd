"""The example for production as a whole, with one shard and with two."""

import json
import re
import socket
import ssl
import tempfile
from pathlib import Path

import grpc
from larder.v1 import cache_pb2

from .examples import machines, tested
from .fleet import Fleet
from .kube import Failed, Kube, Skipped, Violated, converges, eventually
from .load import Endpoint
from .run import Run, step
from .spread import PARTITIONS, Partitioned
from .watch import Direct, Pod

ZONE = "topology.kubernetes.io/zone"
# `Run.values` lowers the other sizes, so that the example fits on any cluster.
SMALL = ["backup.size=2Gi"]
OPERATOR = "monitoring.coreos.com"
# The write of examples/production-application.yaml.
KEY, GREETING = b"greeting", b"hello from another namespace"


def values(run: Run, *names: str) -> list[str]:
    files = [run.chart / "examples" / f"{name}.yaml" for name in names]
    return [word for file in files for word in ("--values", str(file))] + run.values(*SMALL)


def define_monitoring(run: Run) -> None:
    """Without a Prometheus operator, defines its two kinds for this step, without a schema."""
    for kind in ("PodMonitor", "PrometheusRule"):
        plural = f"{kind.lower()}s"
        name = f"{plural}.{OPERATOR}"
        if run.kube.exists("crd", name):
            continue
        schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        version = {"name": "v1", "served": True, "storage": True}
        spec = {
            "group": OPERATOR,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [version | {"schema": {"openAPIV3Schema": schema}}],
        }
        head = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
        run.kube.apply(head | {"metadata": {"name": name}, "spec": spec})
        run.afterwards(run.kube, "delete", "crd", name, "--wait=false")
        eventually(f"the API server to serve {name}", lambda it=name: run.kube("get", it) == "")


def admitted(kube: Kube, attempts: int) -> bool:
    """Waits until the application's pod has succeeded, or has failed this many times."""

    def outcome() -> dict | None:
        (status,) = kube.get("pod", "checkout")["status"]["containerStatuses"]
        last = status["state"].get("terminated")
        waits = "waiting" in status["state"] and status["lastState"].get("terminated")
        failures = status["restartCount"] + bool(last or waits)
        if last and last["exitCode"] == 0:
            return {"admitted": True}
        return {"admitted": False} if failures >= attempts else None

    return eventually(f"the application in {kube.namespace}", outcome, 120, every=1)["admitted"]


class Production:
    """The release, the application's namespace, and one that is not admitted."""

    def __init__(self, run: Run, suffix: str, *sizes: str):
        nodes = [node["metadata"] for node in run.kube.items("nodes")]
        usable = machines(run)
        self.zones = {it["name"]: it["labels"].get(ZONE) for it in nodes if it["name"] in usable}
        if len(set(self.zones.values()) - {None}) < 3:
            raise Skipped("needs machines in three zones")
        self.run = run
        self.kube, self.shop, self.other = self.namespaces = [
            Kube(f"{run.namespace}-{suffix}{name}") for name in ("", "-shop", "-other")
        ]
        for each in self.namespaces:
            run.make_namespace(each.namespace, "restricted")
        domain = run.options.cluster_domain or "cluster.local"
        self.host = f"{run.RELEASE}.{self.kube.namespace}.svc.{domain}"
        self.folder = Path(run.undo.enter_context(tempfile.TemporaryDirectory()))
        define_monitoring(run)
        # A UDP socket sends nothing when it connects.
        machine = next(iter(usable.values()))
        family = socket.AF_INET6 if ":" in machine else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((machine, 7400))
            own = f"{probe.getsockname()[0]}/{128 if ':' in machine else 32}"
        arguments = run.values(
            *SMALL,
            *sizes,
            f"networkPolicy.clients[1].ipBlock.cidr={own}",
            # With a valid token, only the NetworkPolicy keeps this namespace out.
            f"roles.checkout.serviceAccounts[1]={self.other.namespace}/checkout",
        )
        file = self.adapted("production", {"shop": self.shop.namespace})
        self.first = run.prepare(["--values", str(file), *arguments], namespace=self.kube.namespace)
        self.first.install()
        self.first.whole(3)
        self.fleets = [self.first]

    def adapted(self, example: str, changes: dict[str, str]) -> Path:
        """A copy of an example with the names of this run."""
        text = (self.run.chart / "examples" / f"{example}.yaml").read_text()
        for old, new in changes.items():
            text = re.sub(old, new, text)
        (path := self.folder / f"{example}.yaml").write_text(text)
        return path

    def pods(self) -> list[tuple[Fleet, Pod]]:
        return [(fleet, pod) for fleet in self.fleets for pod in fleet.pods()]

    def check(self) -> None:
        """Checks every part of the example. The pods that this needs run in parallel."""
        self.start_applications()
        self.kube("create", "job", "backup-now", f"--from=cronjob/{self.run.RELEASE}-backup")
        for fleet in self.fleets:
            zones = [self.zones[pod.node] for pod in fleet.pods()]
            if len(set(zones)) != 3:
                raise Failed(f"the pods of {fleet.name} are in the zones {zones}")
        self.plain_text_is_refused()
        tested(self.first)
        self.only_the_application_is_admitted()
        self.reads_use_leases()
        self.monitoring_selects_all_nodes()
        self.kube("wait", "--for", "condition=Complete", "job/backup-now", "--timeout", "90s")
        log = self.kube("logs", "--selector", "job-name=backup-now")
        if not re.search(r"backed up [1-9][\d,]* keys .* to /backups/", log):
            raise Failed(f"the backup: {log}")
        print(f"  {log.splitlines()[-1]}")

    def start_applications(self) -> None:
        changes = {
            r"image: \S+": f"image: {self.run.options.image}",
            r"larder\.larder\.svc\.cluster\.local": self.host,
        }
        manifest = self.adapted("production-application", changes)
        template = 'go-template={{index .data "ca.crt" | base64decode}}'
        authority = self.folder / "ca.crt"
        authority.write_text(self.kube("get", "secret", "larder-keys", "-o", template))
        for kube in (self.shop, self.other):
            kube("create", "configmap", "larder-ca", f"--from-file={authority}")
            kube("apply", "--filename", manifest)

    def only_the_application_is_admitted(self) -> None:
        if not admitted(self.shop, attempts=4):
            raise Failed(f"the application did not write: {self.shop('logs', 'checkout')}")
        if self.first.endpoints.pick(0).get(KEY, 10).value != GREETING:
            raise Violated("the application's write is lost")
        # The third attempt begins after 10 s, when the policy knows the new pod.
        if not admitted(self.other, attempts=3):
            log = self.other("logs", "checkout").strip()
            if "no endpoint could be reached" not in log or "does not resolve" in log:
                raise Failed(f"a pod of a third namespace fails for another reason: {log}")
        elif isinstance(self.first.endpoints.way, Direct):
            raise Violated("a pod of a third namespace was admitted")
        else:
            print("  the NetworkPolicy has no effect: this cluster may not enforce policies")

    def plain_text_is_refused(self) -> None:
        token = self.first.endpoints.keys.token
        for fleet, pod in self.pods():
            plain = Endpoint(fleet.endpoints.of(pod).address)
            metadata = [("authorization", f"Bearer {token}")]
            with plain.channel:
                try:
                    plain.cache.Get(cache_pb2.GetRequest(key=KEY), metadata=metadata, timeout=10)
                except grpc.RpcError:
                    pass
                else:
                    raise Violated(f"{pod.name} serves gRPC without TLS")
            if isinstance(fleet.endpoints.way, Direct):
                with socket.create_connection((pod.ip, 6379), timeout=10) as connection:
                    connection.sendall(f"AUTH {token}\r\n".encode())
                    if connection.recv(100).startswith(b"+OK"):
                        raise Violated(f"{pod.name} serves Redis without TLS")

    def read_through_redis(self, pod: Pod, token: str) -> None:
        """Verifies the Service's host name in the certificate, as a stock client does."""
        context = ssl.create_default_context(cafile=self.folder / "ca.crt")
        with (
            socket.create_connection((pod.ip, 6379), timeout=10) as plain,
            context.wrap_socket(plain, server_hostname=self.host) as connection,
        ):
            connection.sendall(b"AUTH %s\r\nGET %s\r\nQUIT\r\n" % (token.encode(), KEY))
            replies = connection.makefile("rb").read()
        if GREETING not in replies:
            raise Violated(f"Redis at {pod.name} replies to the application: {replies!r}")

    def metrics(self, pod: Pod, port: int = 7402, path: str = "/metrics") -> str:
        pods = f"/api/v1/namespaces/{self.kube.namespace}/pods"
        return self.kube("get", "--raw", f"{pods}/{pod.name}:{port}/proxy{path}")

    def reads_use_leases(self) -> None:
        """A follower of the key's shard answers from its own memory. The load asks for no lease."""
        token = self.shop("create", "token", "checkout", "--audience", "larder").strip()
        lease = cache_pb2.ReadOptions(consistency=cache_pb2.CONSISTENCY_LEASE)
        request = cache_pb2.GetRequest(key=KEY, read=lease)

        def answered_locally() -> bool:
            for fleet, pod in self.pods():
                for _ in range(5):
                    if isinstance(fleet.endpoints.way, Direct):
                        self.read_through_redis(pod, token)
                    else:
                        fleet.endpoints.of(pod).cache.Get(request, timeout=10)
            counted = r'^larder_lease_reads_total\{[^}]*outcome="local"[^}]*\} [1-9]'
            return any(re.search(counted, self.metrics(pod), re.M) for _, pod in self.pods())

        converges("a follower to answer a read from its lease", answered_locally, 30)

    def monitoring_selects_all_nodes(self) -> None:
        """Follows the PodMonitor as the operator would. tests/deploy/chart evaluates the alerts."""
        spec = self.kube.get("podmonitor", self.run.RELEASE)["spec"]
        terms = [f"{name}={value}" for name, value in spec["selector"]["matchLabels"].items()]
        for each in spec["selector"].get("matchExpressions", []):
            terms.append(f"{each['key']} {each['operator'].lower()} ({','.join(each['values'])})")
        found = self.kube.items("pods", "--selector", ",".join(terms))
        selected = {item["metadata"]["name"]: item["spec"]["containers"][0] for item in found}
        if selected.keys() != {pod.name for _, pod in self.pods()}:
            raise Failed(f"the PodMonitor selects {sorted(selected)}")
        (endpoint,) = spec["podMetricsEndpoints"]
        for _, pod in self.pods():
            ports = {port["name"]: port["containerPort"] for port in selected[pod.name]["ports"]}
            if "larder_raft_term" not in self.metrics(
                pod, ports[endpoint["port"]], endpoint["path"]
            ):
                raise Failed(f"the PodMonitor finds no metrics at {pod.name}")
        self.kube("get", f"prometheusrule/{self.run.RELEASE}")
        dashboard = self.kube.get("configmap", f"{self.run.RELEASE}-dashboard")
        if not all(json.loads(text)["panels"] for text in dashboard["data"].values()):
            raise Failed("the dashboard has no panels")

    def remove(self) -> None:
        """Helm needs the definitions of the monitoring kinds to uninstall the release."""
        self.run.measure()
        self.run.clear()
        names = [each.namespace for each in self.namespaces]
        self.run.kube("delete", "namespace", *names, "--wait=false")


@step(
    "example-production",
    "three zones, TLS only, a role in another namespace, the NetworkPolicy, a backup, read leases, "
    "monitoring, and `helm test`",
    alone=True,
    values=lambda run: [values(run, "production")],
)
def production(run: Run) -> None:
    whole = Production(run, "one")
    whole.first.start_load()
    whole.check()
    whole.remove()


@step(
    "example-production-shards",
    "the same, after one more file has added a shard and spread `default` under load",
    alone=True,
    slow=True,
    values=lambda run: [values(run, "production", "production-shards")],
)
def production_shards(run: Run) -> None:
    whole = Production(run, "two")
    whole.first.start_load()
    first, shards = whole.first, Partitioned(run, whole.first)
    whole.fleets = shards.fleets
    before = first.identities()
    for fleet in shards.fleets:
        fleet.fault()
    more = run.chart / "examples" / "production-shards.yaml"
    first.helm.upgrade(first.release, ["--reuse-values", "--values", str(more)])
    shards.replaced(first, before)
    shards.fleets[1].whole(3)
    shards.balanced(PARTITIONS // 2, PARTITIONS // 2)
    whole.check()
    whole.remove()
