"""Read replicas, and a standby in a second region, by the manual.

A region is a set of machines, with its own namespaces and its own DNS server. That server knows the
cluster names of its region only. It also serves a zone that both regions share, as ExternalDNS
would.
"""

import json
import re
import shutil
import time

from .bucket import Bucket
from .drill import block, commands, compare
from .examples import machines
from .kube import Failed, Kube, Skipped, Violated, converges, eventually, ready
from .production import ZONE
from .run import Run
from .site import SECONDS, Site, say, values_block

SHARED_ZONE = "example.com"
HOST = "kubernetes.io/hostname"
COREFILE = """\
{domain} {{
    kubernetes {domain} {{
        namespaces {namespaces}
    }}
}}
"""
SHARED_SERVER = f"""
{SHARED_ZONE} {{
    kubernetes {SHARED_ZONE}
}}
"""


def share_zone(run: Run) -> None:
    """Lets the cluster's own DNS servers know the shared zone. The pod of `helm test` asks them."""
    system = Kube("kube-system")

    def configure(corefile: str) -> None:
        patch = json.dumps({"data": {"Corefile": corefile}})
        system("patch", "configmap", "coredns", "--patch", patch)
        system("rollout", "restart", "deployment/coredns")
        system("rollout", "status", "deployment/coredns", "--timeout=100s")

    original = system.get("configmap", "coredns")["data"]["Corefile"]
    run.afterwards(configure, original)
    configure(original + SHARED_SERVER)


def start_dns(run: Run, region: str, machine: str, namespaces: list[str]) -> dict:
    """Starts a copy of the cluster's CoreDNS. Returns the values with which pods use it."""
    system, name = Kube("kube-system"), f"{run.namespace}-{region}"
    domain = run.options.cluster_domain or "cluster.local"
    corefile = COREFILE.format(domain=domain, namespaces=" ".join(namespaces)) + SHARED_SERVER
    original = system.get("deployment", "coredns")["spec"]["template"]["spec"]
    container = {
        "name": "coredns",
        "image": original["containers"][0]["image"],
        "args": ["-conf", "/config/Corefile"],
        "volumeMounts": [{"name": "config", "mountPath": "/config"}],
        "readinessProbe": {"tcpSocket": {"port": 53}, "periodSeconds": 2},
    }
    spec = {
        "nodeName": machine,
        "serviceAccountName": original["serviceAccountName"],
        "containers": [container],
        "volumes": [{"name": "config", "configMap": {"name": name}}],
    }
    head = {"apiVersion": "v1", "metadata": {"name": name}}
    run.afterwards(system, "delete", "pod,configmap", name, "--wait=false")
    system.apply(
        head | {"kind": "ConfigMap", "data": {"Corefile": corefile}},
        head | {"kind": "Pod", "spec": spec},
    )
    eventually(f"the DNS server of {region}", lambda: ready(system.get("pod", name)), SECONDS, 1)
    servers = [system.get("pod", name)["status"]["podIP"]]
    patch = {"podPatch": {"spec": {"dnsPolicy": "None", "dnsConfig": {"nameservers": servers}}}}
    return patch | {"backup": patch}


def placed_on(hosts: list[str]) -> dict:
    term = {"matchExpressions": [{"key": HOST, "operator": "In", "values": hosts}]}
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
    return {"affinity": {"nodeAffinity": required}}


def peers(site: Site) -> dict:
    """Both regions have one network of pods here, so this admits a namespace instead."""
    labels = {"kubernetes.io/metadata.name": site.kube.namespace}
    return {"networkPolicy": {"peers": [{"namespaceSelector": {"matchLabels": labels}}]}}


def members(site: Site, pod: str) -> dict[str, bool]:
    """Whether each member votes, by its name."""
    listed = site.larder(pod, "member", "list")["members"]
    return {member["name"]: member["voter"] for member in listed}


def expect_members(site: Site, pod: str, voters: int, others: int) -> None:
    def as_wanted() -> bool:
        found = members(site, pod)
        if sorted(found.values()) != [False] * others + [True] * voters:
            raise Failed(f"these members vote or not: {found}")
        return True

    converges(f"{voters} voters and {others} read replicas", as_wanted, 120, 1)


class Regions:
    """The first release on three machines, and the standby on a fourth."""

    def __init__(self, run: Run):
        if not (run.options.object_store and run.options.valkey and shutil.which("jq")):
            raise Skipped("needs --object-store, --valkey and jq")
        self.run, usable = run, machines(run)
        labels = [node["metadata"]["labels"] for node in run.kube.items("nodes")]
        zones = {it.get(ZONE): it[HOST] for it in reversed(labels) if it[HOST] in usable}
        self.near = sorted(machine for zone, machine in zones.items() if zone)
        spare = sorted(usable.keys() - set(self.near))
        if len(self.near) < 3 or not spare:
            raise Skipped("needs machines in three zones, and one more machine")
        self.far = spare[0]
        share_zone(run)
        namespaces = [f"{run.namespace}-{name}" for name in ("first", "restored")]
        dns = start_dns(run, "eu", self.near[0], namespaces)
        self.first = Bucket(run, 3, placed_on(self.near), dns)
        self.second: Site | None = None

    def follows(self, site: Site, address: str) -> None:
        """A read replica has the voters' keys, gets their writes, and forwards its own."""
        voters, voter = self.first.site, self.first.address()
        here, there, value = site.client(address), voters.client(voter), str(time.time()).encode()
        there.set("from a voter", value)
        converges("a write to reach a read replica", lambda: here.get("from a voter") == value)
        here.set("from a read replica", value)
        if there.get("from a read replica") != value:
            raise Violated("a write through a read replica is lost")
        converges("a read replica's write", lambda: here.get("from a read replica") == value)
        compare("at a read replica", site.keys(address), voters.keys(voter))

    def add_read_replicas(self) -> None:
        """Adds two, without a restart of a voter, and removes one."""
        site = self.first.site
        before = site.pods()
        site.upgrade({"readReplicas": {"count": 2, **placed_on(self.near)}})
        replicas = site.wait_ready(2, "replica")
        expect_members(site, "larder-0", 3, 2)
        for service, pods in ("larder", before), ("larder-replica", replicas):
            expect_endpoints(site, service, pods)
        self.follows(site, replicas["larder-replica-1"])
        for name in "larder-replica", f"larder-replica.{site.domain}":
            site.handshake(replicas["larder-replica-1"], name)
        site.helm.test(self.run.RELEASE)
        site.upgrade({"readReplicas": {"count": 1}})
        site.kube("wait", "--for=delete", "pod/larder-replica-1", "--timeout=100s")
        retire = block("zones.md", "member retire").replace("larder.svc.cluster.local", site.domain)
        eventually("the retirement of a read replica", lambda: site.type(retire), 120, 1)
        expect_members(site, "larder-0", 3, 1)
        if site.pods() != before:
            raise Violated("read replicas have replaced a pod of a voter")

    def copy_credentials(self) -> None:
        if self.second:
            there = f"-n {self.second.kube.namespace}"
            script = block("zones.md", "--context us").replace("--context us -n larder", there)
            self.first.site.type(script)

    def standby(self) -> Site:
        """Installs the standby, unless it exists."""
        if self.second:
            return self.second
        voters = self.first.site
        others = len(voters.pods("replica"))
        site = self.second = self.first.new_site("standby", voters.layers)
        names = {
            "us.example.com": f"larder-replica-headless.{site.kube.namespace}.svc.{SHARED_ZONE}",
            "eu.example.com": f"larder-headless.{voters.kube.namespace}.svc.{SHARED_ZONE}",
        }
        manual = values_block("zones.md", "voters:")
        for example, name in names.items():
            manual = manual.replace(example, name)
        one_machine = {
            "nodeSelector": {HOST: self.far},
            "readReplicas": placed_on([self.far]),
            "antiAffinity": "soft",
        }
        dns = start_dns(self.run, "us", self.far, [site.kube.namespace])
        site.layers += [manual, one_machine, dns, peers(voters), {"redis": {"cluster": True}}]
        voters.upgrade(peers(site))
        self.copy_credentials()
        site.install()
        pods = site.wait_ready(3, "replica")
        expect_members(voters, "larder-0", 3, others + 3)
        for here, pod, there in (site, "larder-replica-0", voters), (voters, "larder-0", site):
            name = f"--endpoints=larder.{there.domain}:7400"
            said = here.kube.larder(pod, "status", name, "--timeout=5s", check=False).stderr
            if "does not resolve" not in said:
                raise Failed(f"{pod} resolves a cluster name of the other region: {said}")
        self.follows(site, pods["larder-replica-1"])
        voters.helm.test(self.run.RELEASE)
        if not site.kube.get("cronjob", "larder-backup")["spec"]["suspend"]:
            raise Violated("the standby makes backups")
        return site

    def cut_off(self, site: Site) -> list[dict]:
        """Returns the keys from before the cut. The voters then accept a write that gets lost."""
        voters, pods = self.first.site, site.pods("replica")
        self.follows(site, pods["larder-replica-2"])
        keys = voters.keys(self.first.address())
        self.run.afterwards(self.run.tool, "heal")
        for machine in self.near:
            self.run.tool("part", machine, self.far)
        voters.client(self.first.address()).set("after the cut", "1")

        def lag() -> float:
            path = f"/api/v1/namespaces/{site.kube.namespace}/pods/larder-replica-2:7402/proxy"
            metrics = site.kube("get", "--raw", f"{path}/metrics")
            return float(re.findall(r"^larder_raft_lag_seconds\S* (\S+)", metrics, re.M)[0])

        converges("the lag at which LarderLag fires", lambda: lag() >= 5, 60, 1)
        compare("in the standby, once it is cut off", site.keys(pods["larder-replica-2"]), keys)
        return keys

    def promote(self) -> None:
        site, voters = self.standby(), self.first.site
        old_folder = self.first.backup_folder
        old_backups = self.first.store.backups(old_folder)
        settings, keys = voters.settings("larder-0"), self.cut_off(site)
        began = time.monotonic()
        for command in commands(block("zones.md", "replica-0 -- larder recover")):
            shown = site.type(command, check=False)
        say("\n".join(shown.splitlines()[:2]))
        (cluster,) = re.findall(r"--confirm (\w+)", shown)
        site.type(block("zones.md", "CLUSTER_ID").replace("CLUSTER_ID", cluster))
        recovered = site.client(site.wait_ready(1, "replica")["larder-replica-2"], 2)
        recovered.set("after the recovery", "1")
        say(f"the standby accepts writes {time.monotonic() - began:.0f} s after the first command")
        site.type(block("zones.md", "promoted=true"))
        expect_members(site, "larder-replica-2", 3, 0)
        *restart, test = commands(block("zones.md", "type=RollingUpdate"))
        site.type("\n".join(restart))
        pods = site.wait_ready(3, "replica")
        expect_members(site, "larder-replica-2", 3, 0)
        say(f"the promotion is complete after {time.monotonic() - began:.0f} s")
        compare("after the promotion", site.keys(pods["larder-replica-0"]), keys)
        if site.settings("larder-replica-0") != settings:
            raise Violated("the promotion has changed the settings")
        if not site.client(pods["larder-replica-1"], 2).exists("after the recovery"):
            raise Violated("a write to the recovered pod is lost")
        expect_endpoints(site, "larder", pods)
        nodes = site.client(pods["larder-replica-0"], port=6380).execute_command("CLUSTER NODES")
        if len(nodes) != 3:
            raise Violated(f"clients of Redis Cluster find these nodes: {nodes}")

        if site.kube.get("cronjob", "larder-backup")["spec"]["suspend"]:
            raise Violated("the backups of the promoted standby are suspended")
        domain = f"larder-replica-headless.{site.kube.namespace}.svc.{SHARED_ZONE}"
        self.first.back_up(site, f"{old_folder}/{domain}")
        if self.first.store.backups(old_folder) != old_backups:
            raise Violated("the promoted standby has changed the backups of the former voters")
        self.reconnect(site, pods)
        # Only now, because its pod asks the cluster's own DNS servers, which were cut off.
        site.type(test)

    def reconnect(self, site: Site, pods: dict[str, str]) -> None:
        """Both clusters go on, and neither gets a member or a write of the other."""
        voters = self.first.site
        before = members(site, "larder-replica-0")
        self.run.tool("heal")

        def refused() -> bool:
            path = f"/api/v1/namespaces/{site.kube.namespace}/pods"
            texts = [site.kube("get", "--raw", f"{path}/{it}:7402/proxy/metrics") for it in pods]
            return all(re.search(r"^larder_peer_refused_total\S* [1-9]", it, re.M) for it in texts)

        eventually("the former voters to call each pod of the new cluster", refused, 180, 2)
        old, new = voters.client(self.first.address()), site.client(pods["larder-replica-0"])
        old.set("old cluster", "1")
        new.set("new cluster", "1")
        if new.exists("old cluster", "after the cut") or old.exists("new cluster"):
            raise Violated("a write has crossed from one cluster to the other")
        if (after := members(site, "larder-replica-0")) != before:
            raise Violated(f"the members of the new cluster have become {after}")


def expect_endpoints(site: Site, service: str, pods: dict[str, str]) -> None:
    def as_wanted() -> bool:
        selector = f"--selector=kubernetes.io/service-name={service}"
        slices = site.kube.items("endpointslices", selector)
        found = {one["targetRef"]["name"] for each in slices for one in each["endpoints"] or []}
        if found != pods.keys():
            raise Failed(f"it has {sorted(found)}")
        return True

    converges(f"the Service {service} to have the pods {sorted(pods)}", as_wanted, 60, 1)
