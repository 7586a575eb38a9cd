"""Rules for the objects that the chart renders, whatever the values.

A rule takes a Render and yields a sentence for each violation. Each rule comes with plants: changes
to a correct render that violate it. The gate checks that every rule finds each of its plants, so
every rule is known to be able to fail.

The expected objects are computed from the values and from what the binary needs, not read from the
templates.
"""

import functools
import json
import math
import re
from dataclasses import dataclass, replace
from pathlib import Path

import promql_parser

try:
    import tomllib
except ModuleNotFoundError:  # Python before 3.11
    import tomli as tomllib

REPOSITORY = Path(__file__).resolve().parents[3]
BINARY = "/usr/local/bin/larder"
PORTS = {"client": 7400, "peer": 7401, "http": 7402, "redis": 6379, "redis-cluster": 6380}

# The volumes that the pod security level "restricted" allows.
RESTRICTED_VOLUMES = {
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "persistentVolumeClaim",
    "projected",
    "secret",
}
RULES = []


@dataclass(frozen=True)
class Render:
    """The objects that helm rendered from some values."""

    values: dict  # all of them: the chart's, and over them what was set
    objects: list
    release: str
    namespace: str
    app_version: str
    shard: int = 0  # the shard that `name`, `selector`, `workload` and the like refer to

    @property
    def shards(self):
        """This render for each of its shards."""
        return [replace(self, shard=number) for number in range(self.values["shards"])]

    @property
    def sharded(self):
        return self.values["shards"] > 1

    @property
    def suffix(self):
        return f"-shard{self.shard}" if self.shard else ""

    @property
    def name(self):
        """The name of the shard's StatefulSet."""
        return self.fullname + self.suffix

    @property
    def replicas(self):
        common = self.values["replicas"]
        return common and self.values["shardReplicas"].get(str(self.shard), common)

    def port_name(self, port):
        """The pods' name for a port. Only shard 0 has the name that the client Service uses for
        Redis Cluster.
        """
        return "shard-cluster" if self.shard and port == "redis-cluster" else port

    @property
    def daemonset(self):
        return self.values["mode"] == "daemonset"

    @property
    def ports(self):
        """The nodes' ports."""
        redis = self.values["redis"]
        closed = {"redis": not redis["enabled"], "redis-cluster": not redis["cluster"]}
        return {name: port for name, port in PORTS.items() if not closed.get(name)}

    @property
    def fullname(self):
        named = self.values["nameOverride"] or "larder"
        return self.values["fullnameOverride"] or (
            self.release if named in self.release else f"{self.release}-{named}"
        )

    @property
    def makes_keys(self):
        """Whether the first node makes the Secret with the keys."""
        return self.values["keys"]["enabled"] and not self.values["keys"]["existingSecret"]

    @property
    def release_labels(self):
        return {
            "app.kubernetes.io/name": self.values["nameOverride"] or "larder",
            "app.kubernetes.io/instance": self.release,
        }

    @property
    def selector(self):
        return self.release_labels | {"app.kubernetes.io/component": f"node{self.suffix}"}

    @property
    def voters(self):
        most = min(self.replicas, self.values["maxVoters"])
        return most if most % 2 else max(0, most - 1)

    def all(self, kind):
        return [o for o in self.objects if o["kind"] == kind]

    def get(self, kind, name):
        """The object, or an empty one, so that rules report what it lacks."""
        found = [o for o in self.all(kind) if o["metadata"]["name"] == name]
        return (
            found[0]
            if found
            else {"kind": kind, "metadata": {"name": name}, "spec": {}, "data": {}}
        )

    @property
    def workload(self):
        return self.get("DaemonSet" if self.daemonset else "StatefulSet", self.name)

    @property
    def pod(self):
        return self.workload["spec"].get("template", {}).get("spec", {})

    @property
    def node(self):
        """The container that runs the node."""
        return next((c for c in self.pod.get("containers", []) if c["name"] == "larder"), {})


@dataclass(frozen=True)
class Plant:
    """A planted violation: `change` breaks a render of the base `base`, and the rule must report
    `word`.
    """

    change: object
    word: str
    base: str = "default"


def rule(*plants):
    def register(check):
        RULES.append((check, plants))
        return check

    return register


def each_shard(check):
    """Applies a rule to every shard of a render."""

    @functools.wraps(check)
    def checked(render):
        for shard in render.shards:
            where = f"shard {shard.shard}: " if render.sharded else ""
            yield from (where + problem for problem in check(shard))

    return checked


def pods(objects):
    """Everything that creates pods, as (kind and name, kind, pod spec)."""
    for o in objects:
        whose = f"{o['kind']} {o['metadata'].get('name')}"
        if o["kind"] == "Pod":
            yield whose, o["kind"], o["spec"]
        elif "template" in (o.get("spec") or {}):
            yield whose, o["kind"], o["spec"]["template"]["spec"]
        elif o["kind"] == "CronJob":
            yield whose, o["kind"], o["spec"]["jobTemplate"]["spec"]["template"]["spec"]


def containers(pod):
    return [("container", c) for c in pod.get("containers", [])] + [
        ("init container", c) for c in pod.get("initContainers", [])
    ]


def unlike(what, found, wanted):
    """Yields a sentence if the two values differ."""
    if found != wanted:
        yield f"{what} is {json.dumps(found)}, not {json.dumps(wanted)}"


# Access to the objects that plants change.
def node(objects):
    return next(c for c in main_pod(objects)["containers"] if c["name"] == "larder")


def main_pod(objects):
    return next(o for o in objects if o["kind"] in ("StatefulSet", "DaemonSet"))["spec"][
        "template"
    ]["spec"]


def named(objects, kind, name=None):
    return next(o for o in objects if o["kind"] == kind and name in (None, o["metadata"]["name"]))


def second(objects, kind, end=""):
    """An object of shard 1."""
    return named(objects, kind, f"larder-shard1{end}")


def second_pod(objects):
    return second(objects, "StatefulSet")["spec"]["template"]["spec"]


def as_first(labels):
    """Gives labels the component of shard 0."""
    labels["app.kubernetes.io/component"] = "node"


def drop(objects, kind, name=None):
    objects.remove(named(objects, kind, name))


def environment(objects, name):
    return next(e for e in node(objects)["env"] if e["name"] == name)


@rule(
    Plant(
        lambda o: node(o)["securityContext"].update(allowPrivilegeEscalation=True),
        "allowPrivilegeEscalation",
    ),
    Plant(
        lambda o: node(o)["securityContext"].pop("readOnlyRootFilesystem"), "readOnlyRootFilesystem"
    ),
    Plant(
        lambda o: node(o)["securityContext"]["capabilities"].update(add=["SYS_ADMIN"]),
        "capabilities",
    ),
    Plant(lambda o: node(o)["securityContext"].update(runAsUser=0), "runAsUser"),
    Plant(lambda o: node(o)["securityContext"].update(privileged=True), "privileged"),
    Plant(
        lambda o: main_pod(o)["securityContext"].update(seccompProfile={"type": "Unconfined"}),
        "seccompProfile",
    ),
    Plant(lambda o: main_pod(o).update(hostNetwork=True), "hostNetwork"),
    Plant(
        lambda o: main_pod(o)["volumes"].append({"name": "x", "hostPath": {"path": "/"}}),
        "hostPath",
    ),
    Plant(lambda o: main_pod(o).update(initContainers=[{"name": "chown"}]), "init container chown"),
    Plant(
        lambda o: named(o, "Pod")["spec"]["containers"][0].pop("securityContext"),
        "larder-check",
        "default",
    ),
    Plant(
        lambda o: main_pod(o)["initContainers"][0]["securityContext"]["capabilities"].update(
            add=["CHOWN", "FOWNER"]
        ),
        "capabilities",
        "init",
    ),
    Plant(lambda o: main_pod(o)["initContainers"][0].update(args=["serve"]), "init-dir", "init"),
    Plant(
        lambda o: main_pod(o)["volumes"].append({"name": "x", "hostPath": {"path": "/etc"}}),
        "hostPath",
        "init",
    ),
    Plant(lambda o: main_pod(o).update(hostPID=True), "hostPID", "init"),
)
def pod_security(render):
    """Pods meet the level "restricted". The only exceptions are a DaemonSet's host network, data
    directory and init-dir container.
    """
    for whose, kind, pod in pods(render.objects):
        host = kind == "DaemonSet" and whose == f"DaemonSet {render.fullname}"
        for field in ("hostPID", "hostIPC"):
            yield from unlike(f"{whose}: {field}", pod.get(field, False), False)
        yield from unlike(f"{whose}: hostNetwork", pod.get("hostNetwork", False), host)
        security = pod.get("securityContext", {})
        yield from unlike(f"{whose}: runAsNonRoot", security.get("runAsNonRoot"), True)
        yield from unlike(
            f"{whose}: seccompProfile", security.get("seccompProfile"), {"type": "RuntimeDefault"}
        )
        if security.get("runAsUser") == 0:
            yield f"{whose}: runAsUser is 0"
        for volume in pod.get("volumes", []):
            (source,) = set(volume) - {"name"}
            owned = (
                host
                and volume["name"] == "data"
                and volume[source].get("path") == render.values["daemonset"]["hostPath"]
            )
            if source not in RESTRICTED_VOLUMES and not owned:
                yield f"{whose}: volume {volume['name']} is a {source}"
        for place, container in containers(pod):
            who = f"{whose}, {place} {container['name']}"
            yield from container_security(render, who, place, container, host)


def container_security(render, who, place, container, host):
    security = container.get("securityContext", {})
    prepares = place == "init container"
    if prepares and not (
        host
        and container["name"] == "init-dir"
        and render.values["daemonset"]["initDir"]["enabled"]
    ):
        yield f"{who}: there is none by default"
        return
    if prepares:
        user = render.values["podSecurity"]
        owner = f"{user['runAsUser']}:{user['runAsGroup']}"
        yield from unlike(
            f"{who}: init-dir's args",
            container["args"],
            ["init-dir", "/var/lib/larder", "--owner", owner],
        )
        yield from unlike(f"{who}: runAsUser", security.get("runAsUser"), 0)
    else:
        yield from unlike(f"{who}: runAsNonRoot", security.get("runAsNonRoot"), True)
        if security.get("runAsUser") == 0:
            yield f"{who}: runAsUser is 0"
    capabilities = {"drop": ["ALL"], "add": ["CHOWN"]} if prepares else {"drop": ["ALL"]}
    yield from unlike(f"{who}: capabilities", security.get("capabilities"), capabilities)
    yield from unlike(f"{who}: privileged", security.get("privileged", False), False)
    yield from unlike(
        f"{who}: allowPrivilegeEscalation", security.get("allowPrivilegeEscalation"), False
    )
    yield from unlike(
        f"{who}: readOnlyRootFilesystem", security.get("readOnlyRootFilesystem"), True
    )
    yield from unlike(
        f"{who}: seccompProfile", security.get("seccompProfile"), {"type": "RuntimeDefault"}
    )


@rule(
    Plant(lambda o: node(o).update(command=["/bin/sh", "-c", "larder serve"]), "/bin/sh"),
    Plant(lambda o: node(o).update(args=["serve", "&&", "true"]), "&&"),
    Plant(
        lambda o: node(o)["lifecycle"]["preStop"]["exec"].update(command=["sh", "-c", "sleep 5"]),
        "preStop",
    ),
    Plant(lambda o: named(o, "Pod")["spec"]["containers"][0].pop("command"), "larder-check"),
)
def no_shell(render):
    """The image contains only the binary, so every command is the binary and no argument needs a
    shell.
    """
    for whose, _, pod in pods(render.objects):
        for place, container in containers(pod):
            who = f"{whose}, {place} {container['name']}"
            yield from unlike(f"{who}: command", container.get("command"), [BINARY])
            for argument in container.get("args", []):
                if not re.fullmatch(r"[\w./:-]+", argument):
                    yield f"{who}: the argument {argument} looks as if it were for a shell"
            hooks = list(container.get("lifecycle", {}).items()) + [
                (k, v) for k, v in container.items() if k.endswith("Probe")
            ]
            for name, hook in hooks:
                if "exec" in hook:
                    yield from unlike(f"{who}: {name}", hook["exec"]["command"][0], BINARY)


@rule(
    Plant(lambda o: drop(o, "PodDisruptionBudget"), "0 disruption budgets"),
    Plant(lambda o: named(o, "PodDisruptionBudget")["spec"].update(minAvailable=2), "minAvailable"),
    Plant(
        lambda o: named(o, "PodDisruptionBudget")["spec"].update(maxUnavailable=2), "maxUnavailable"
    ),
    Plant(
        lambda o: named(o, "PodDisruptionBudget")["spec"]["selector"].update(
            matchLabels={"a": "b"}
        ),
        "selector",
    ),
    Plant(
        lambda o: o.append({"kind": "PodDisruptionBudget", "metadata": {}, "spec": {}}),
        "1 disruption budgets",
        "init",
    ),
    Plant(
        lambda o: named(o, "PodDisruptionBudget")["spec"].pop("unhealthyPodEvictionPolicy"),
        "unhealthyPodEvictionPolicy",
        "one",
    ),
    Plant(
        lambda o: as_first(second(o, "PodDisruptionBudget")["spec"]["selector"]["matchLabels"]),
        "shard 1: the disruption budget",
        "shards",
    ),
)
@each_shard
def disruption_budget(render):
    """One pod at a time may be disrupted. There is a budget even for one replica, because `kubectl
    scale` can add more. It must not block the eviction of that replica. A DaemonSet has none.
    """
    wanted = int(not render.daemonset and render.values["podDisruptionBudget"]["enabled"])
    wanted *= len(render.shards)
    found = render.all("PodDisruptionBudget")
    if len(found) != wanted:
        yield f"there are {len(found)} disruption budgets, not {wanted}"
    elif wanted:
        spec = {"maxUnavailable": 1, "selector": {"matchLabels": render.selector}}
        # Otherwise Kubernetes does not evict a single pod that is not ready: no pod is healthy, so
        # the budget allows no disruption.
        if render.replicas < 2:
            spec["unhealthyPodEvictionPolicy"] = "AlwaysAllow"
        yield from unlike(
            "the disruption budget's maxUnavailable, minAvailable, selector and "
            "unhealthyPodEvictionPolicy",
            render.get("PodDisruptionBudget", render.name)["spec"],
            spec,
        )


def disk_limit(values):
    """The size in bytes above which Kubernetes evicts a pod that has its data in an emptyDir."""

    def size(text):
        number, unit = re.fullmatch(r"([0-9.]+)(\w*)", str(text)).groups()
        return int(float(number) * {"": 1, "Mi": 1 << 20, "Gi": 1 << 30, "G": 10**9}[unit])

    ephemeral, storage = values["ephemeral"], values["resources"]["limits"].get("ephemeral-storage")
    limits = [size(ephemeral["sizeLimit"])] if ephemeral["sizeLimit"] else []
    if storage and ephemeral["medium"] != "Memory":
        # This limit includes the logs, by default five files of 10 MiB.
        limits.append(max(size(storage) - (64 << 20), size(storage) // 2))
    return max(32 << 20, min(limits)) if limits else None


@rule(
    Plant(
        lambda o: environment(o, "LARDER_PEER_TEMPLATE").update(value="x-{name}:7401"),
        "LARDER_PEER_TEMPLATE",
    ),
    Plant(
        lambda o: node(o)["env"].append({"name": "LARDER_REPLICAS", "value": "3"}),
        "LARDER_REPLICAS",
    ),
    Plant(
        lambda o: environment(o, "LARDER_MEMORY_LIMIT")["valueFrom"]["resourceFieldRef"].update(
            resource="requests.memory"
        ),
        "LARDER_MEMORY_LIMIT",
    ),
    Plant(
        lambda o: node(o)["env"].remove(environment(o, "LARDER_EPHEMERAL")),
        "LARDER_EPHEMERAL",
        "ephemeral",
    ),
    Plant(
        lambda o: environment(o, "LARDER_NAME").update(
            valueFrom={"fieldRef": {"fieldPath": "metadata.name"}}
        ),
        "LARDER_NAME",
        "init",
    ),
    Plant(
        lambda o: environment(o, "LARDER_DISK_LIMIT").update(value="1Gi"),
        "LARDER_DISK_LIMIT",
        "limited",
    ),
    Plant(lambda o: node(o)["env"].append(environment(o, "LARDER_CONFIG")), "twice"),
    Plant(lambda o: node(o)["resources"].pop("limits"), "memory limit"),
    Plant(
        lambda o: environment(o, "LARDER_SHARDS").update(value="0=larder:7400,1=larder:7400"),
        "LARDER_SHARDS",
        "shards",
    ),
    Plant(
        lambda o: second_pod(o)["containers"][0].update(env=node(o)["env"]),
        "shard 1: the variable LARDER_SHARD ",
        "shards",
    ),
    Plant(lambda o: node(o)["env"].append({"name": "LARDER_SHARD", "value": "0"}), "LARDER_SHARD"),
)
@each_shard
def environment_contract(render):
    """The variables that `larder serve` and `larder prestop` read have the right values."""
    values = render.values
    template = "{name}:7401"
    domain = f"{render.namespace}.svc.{values['clusterDomain']}"
    if not render.daemonset:
        template = f"{render.name}-{{name}}.{render.name}-headless.{domain}.:7401"
    wanted = {
        "LARDER_CONFIG": "/etc/larder/config/larder.toml",
        "LARDER_SCALE_FILE": "/etc/larder/scale/scale.toml",
        "LARDER_DATA_DIR": "/var/lib/larder",
        "LARDER_PEER_TEMPLATE": template,
        "LARDER_MAX_VOTERS": str(values["maxVoters"]),
        "LARDER_GRACE_PERIOD_SECONDS": str(values["terminationGracePeriodSeconds"]),
        "LARDER_MEMORY_LIMIT": {
            "resourceFieldRef": {
                "containerName": "larder",
                "resource": "limits.memory",
                "divisor": "1",
            }
        },
        "LARDER_POD_IPS": {"fieldRef": {"apiVersion": "v1", "fieldPath": "status.podIPs"}},
    }
    if render.daemonset:
        wanted["LARDER_NAME"] = {"fieldRef": {"apiVersion": "v1", "fieldPath": "spec.nodeName"}}
    elif values["rbac"]["create"]:
        wanted["LARDER_STATEFULSET"] = f"{render.namespace}/{render.name}"
    if render.sharded:
        wanted["LARDER_SHARD"] = str(render.shard)
        wanted["LARDER_SHARDS"] = ",".join(
            f"{each.shard}={each.name}-headless.{domain}.:7400" for each in render.shards
        )
    if values["keys"]["enabled"]:
        wanted["LARDER_KEYS_DIR"] = "/etc/larder/keys"
        wanted["LARDER_PLAINTEXT"] = values["tls"]["plaintext"]
        if render.makes_keys:
            host = f"{render.fullname}.{render.namespace}.svc.{values['clusterDomain']}"
            secret = f"{render.namespace}/{render.fullname}-keys"
            wanted |= {"LARDER_KEYS_SECRET": secret, "LARDER_TLS_NAME": host}
        elif values["tls"]["name"]:
            wanted["LARDER_TLS_NAME"] = values["tls"]["name"]
    else:
        wanted["LARDER_INSECURE"] = "true"
    if not values["persistence"]["enabled"]:
        wanted["LARDER_EPHEMERAL"] = "true"
        wanted["LARDER_ON_MAJORITY_LOST"] = values["ephemeral"]["onMajorityLost"]
        if limit := disk_limit(values):
            wanted["LARDER_DISK_LIMIT"] = str(limit)
    if values["redis"]["cluster"]:
        wanted["LARDER_REDIS_CLUSTER_ADDR"] = "6380"
    keyspaces = [
        f"{name}:{it.get('maxMemory', 0)}:{it.get('policy', 'noeviction')}:{it.get('shard', 0)}"
        for name, it in sorted(values["keyspaces"].items())
        if name != "default" or "policy" in it or not it
    ]
    spread = [
        name + ":split-multi" * it.get("splitMulti", False)
        for name, it in sorted(values["keyspaces"].items())
        if it.get("spread")
    ]
    if spread and not render.shard:
        wanted["LARDER_SPREAD_KEYSPACES"] = ",".join(spread)
    if keyspaces and not render.shard:
        wanted["LARDER_KEYSPACES"] = ",".join(keyspaces)
    if values["roles"]:
        wanted["LARDER_ACCESS_FILE"] = "/etc/larder/config/roles.toml"
    if values["readLeases"]:
        wanted["LARDER_READ_LEASES"] = "true"
    if hold := str(values["upgradeHold"]):
        wanted["LARDER_UPGRADE_HOLD"] = hold
    extra = {e["name"] for e in values["extraEnv"]}
    listed = [e["name"] for e in render.node.get("env", [])]
    found = {
        e["name"]: e.get("value", e.get("valueFrom"))
        for e in render.node.get("env", [])
        if e["name"] not in extra
    }
    for name in sorted(wanted.keys() | found.keys()):
        yield from unlike(f"the variable {name}", found.get(name), wanted.get(name))
    if len(listed) != len(set(listed)):
        yield f"a variable is there twice: {listed}"
    if not render.node.get("resources", {}).get("limits", {}).get("memory"):
        yield "the node has no memory limit, so LARDER_MEMORY_LIMIT would be the machine's memory"


@rule(
    Plant(lambda o: main_pod(o).update(enableServiceLinks=True), "enableServiceLinks"),
    Plant(
        lambda o: named(o, "Pod")["spec"].update(automountServiceAccountToken=True),
        "automountServiceAccountToken",
    ),
    Plant(
        lambda o: main_pod(o).update(automountServiceAccountToken=True),
        "automountServiceAccountToken",
        "norbac",
    ),
    Plant(
        lambda o: named(o, "ServiceAccount").update(automountServiceAccountToken=True),
        "automountServiceAccountToken",
    ),
    Plant(lambda o: named(o, "Role")["rules"][0].update(resourceNames=[]), "Role"),
    Plant(
        lambda o: named(o, "Role")["rules"].append(
            {"apiGroups": [""], "resources": ["secrets"], "verbs": ["list"]}
        ),
        "Role",
    ),
    Plant(lambda o: named(o, "RoleBinding").update(subjects=[]), "RoleBinding"),
    Plant(lambda o: o.append({"kind": "Role", "metadata": {}}), "Role", "norbac"),
    Plant(lambda o: o.append({"kind": "ClusterRole", "metadata": {}}), "ClusterRole", "init"),
    Plant(lambda o: named(o, "Role", "larder")["rules"].pop(3), "shard 0: the Role", "shards"),
    Plant(
        lambda o: second(o, "Role").update(rules=named(o, "Role", "larder")["rules"]),
        "shard 1: the Role",
        "shards",
    ),
)
@each_shard
def least_privilege(render):
    """Tokens and Roles exist only where they are used, with only the rights that are needed."""
    uses_api = render.values["rbac"]["create"] and (render.makes_keys or not render.daemonset)
    for whose, kind, pod in pods(render.objects):
        yield from unlike(f"{whose}: enableServiceLinks", pod.get("enableServiceLinks"), False)
        automount = uses_api and kind in ("StatefulSet", "DaemonSet")
        yield from unlike(
            f"{whose}: automountServiceAccountToken",
            pod.get("automountServiceAccountToken"),
            automount,
        )
    for account in render.all("ServiceAccount"):
        yield from unlike(
            "the ServiceAccount's automountServiceAccountToken",
            account.get("automountServiceAccountToken"),
            False,
        )
    for kind, count in (
        ("Role", uses_api * len(render.shards)),
        ("RoleBinding", uses_api * len(render.shards)),
        ("ClusterRole", 0),
        ("ClusterRoleBinding", 0),
    ):
        yield from unlike(f"the number of {kind} objects", len(render.all(kind)), count)
    if uses_api:
        rules = [
            {
                "apiGroups": ["apps"],
                "resources": ["statefulsets"],
                "resourceNames": [render.name],
                "verbs": ["get"],
            },
            {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["create"]},
            {
                "apiGroups": [""],
                "resources": ["configmaps"],
                "resourceNames": [f"{render.name}-cluster"],
                "verbs": ["get", "patch"],
            },
        ]
        if render.sharded and render.shard == 0:
            rules.append(rules[-1] | {"resourceNames": [f"{render.fullname}-shards"]})
        if render.daemonset:
            rules = []
        if render.makes_keys:
            rules += [
                {"apiGroups": [""], "resources": ["secrets"], "verbs": ["create"]},
                {
                    "apiGroups": [""],
                    "resources": ["secrets"],
                    "resourceNames": [f"{render.fullname}-keys"],
                    "verbs": ["get", "patch"],
                },
            ]
        yield from unlike(
            "the Role's rules", render.get("Role", render.name).get("rules"), rules
        )
        binding = render.get("RoleBinding", render.name)
        subject = {
            "kind": "ServiceAccount",
            "name": render.pod.get("serviceAccountName"),
            "namespace": render.namespace,
        }
        yield from unlike("the RoleBinding's subjects", binding.get("subjects"), [subject])
        yield from unlike(
            "the RoleBinding's role", binding.get("roleRef", {}).get("name"), render.name
        )


def from_two_secrets(values, certificates, tokens):
    """The volume with these files of the Secret for TLS, and of the Secret for tokens."""
    sources = [
        {"name": values[key]["existingSecret"], "items": [{"key": f, "path": f} for f in files]}
        for key, files in (("tls", certificates), ("keys", tokens))
    ]
    return {"name": "keys", "projected": {"sources": [{"secret": each} for each in sources]}}


@rule(
    Plant(lambda o: main_pod(o)["volumes"][-1]["emptyDir"].pop("medium"), "the nodes' keys"),
    Plant(lambda o: node(o)["volumeMounts"].pop(), "the nodes' mount", "norbac"),
    Plant(lambda o: named(o, "Pod")["spec"]["volumes"][0]["secret"].pop("items"), "the test's keys"),
    Plant(lambda o: named(o, "Service", "larder")["spec"]["ports"][0].pop("appProtocol"), "client"),
    Plant(
        lambda o: named(o, "Service", "larder")["spec"]["ports"][0].update(appProtocol="https"),
        "client",
        "full",
    ),
)
@each_shard
def keys(render):
    """Nodes get all keys, clients only what they need, and meshes learn which ports may use TLS."""
    secret, enabled = render.values["keys"]["existingSecret"], render.values["keys"]["enabled"]
    volume = {"emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}
    mount = {"name": "keys", "mountPath": "/etc/larder/keys"}
    if secret:
        volume, mount = {"secret": {"secretName": secret}}, {**mount, "readOnly": True}
    if separate := render.values["tls"]["existingSecret"]:
        certificates = ["ca.crt", "tls.crt", "tls.key"]
        volume = from_two_secrets(render.values, certificates, ["token", "admin-token"])
    volumes = [v for v in render.pod.get("volumes", []) if v["name"] == "keys"]
    mounts = [m for m in render.node.get("volumeMounts", []) if m["name"] == "keys"]
    yield from unlike("the nodes' keys", volumes, [{"name": "keys", **volume}] if enabled else [])
    yield from unlike("the nodes' mount", mounts, [mount] if enabled else [])
    items = [{"key": name, "path": name} for name in ("ca.crt", "token")]
    secret = {"secretName": secret or f"{render.fullname}-keys", "items": items}
    for pod in render.all("Pod"):
        wanted = [{"name": "keys", "secret": secret}] if enabled else []
        if separate:
            wanted = [from_two_secrets(render.values, ["ca.crt"], ["token"])]
        yield from unlike("the test's keys", pod["spec"].get("volumes", []), wanted)
    client, peer, redis = {
        None: ("kubernetes.io/h2c", "kubernetes.io/h2c", "redis"),
        "all": ("tcp", "tcp", "tcp"),
        "clients": ("tcp", "https", "tcp"),
        "none": ("https", "https", "tls"),
    }[render.values["tls"]["plaintext"] if enabled else None]
    protocols = {"client": client, "peer": peer, "redis": redis, "redis-cluster": redis}
    for service in render.all("Service"):
        # Azure's load balancer would probe `GET /` on a port with `https`.
        balanced = service["spec"]["type"] == "LoadBalancer"
        for port in service["spec"]["ports"]:
            name = port["name"]
            yield from unlike(
                f"appProtocol of {name}",
                port.get("appProtocol"),
                None if balanced else protocols[name],
            )


@rule(
    Plant(lambda o: node(o)["livenessProbe"]["httpGet"].update(path="/readyz"), "livenessProbe"),
    Plant(lambda o: node(o).pop("startupProbe"), "startupProbe"),
    Plant(lambda o: node(o)["readinessProbe"].update(failureThreshold=9), "readinessProbe"),
    Plant(lambda o: node(o).pop("lifecycle"), "preStop"),
    Plant(
        lambda o: main_pod(o).update(terminationGracePeriodSeconds=5),
        "terminationGracePeriodSeconds",
    ),
    Plant(lambda o: node(o)["ports"].pop(), "ports"),
    Plant(lambda o: node(o).pop("resizePolicy"), "resizePolicy"),
)
@each_shard
def life_cycle(render):
    """The probes, the preStop hook that tells a restart from a scale-down, and the time it gets. A
    new memory limit restarts the node, which reads it only then.
    """
    resize = [{"resourceName": "memory", "restartPolicy": "RestartContainer"}]
    yield from unlike("resizePolicy", render.node.get("resizePolicy"), resize)
    grace = render.values["terminationGracePeriodSeconds"]
    for name, path in (("startup", "/startupz"), ("liveness", "/livez"), ("readiness", "/readyz")):
        wanted = {"httpGet": {"path": path, "port": "http"}, **render.values["probes"][name]}
        if name != "readiness":
            wanted["terminationGracePeriodSeconds"] = min(60, grace)
        yield from unlike(f"{name}Probe", render.node.get(f"{name}Probe"), wanted)
    yield from unlike(
        "preStop",
        render.node.get("lifecycle"),
        {"preStop": {"exec": {"command": [BINARY, "prestop"]}}},
    )
    yield from unlike(
        "terminationGracePeriodSeconds", render.pod.get("terminationGracePeriodSeconds"), grace
    )
    ports = [
        {"name": render.port_name(name), "containerPort": port}
        for name, port in render.ports.items()
    ]
    yield from unlike("the ports", render.node.get("ports"), ports)


@rule(
    Plant(
        lambda o: named(o, "StatefulSet")["spec"].update(podManagementPolicy="OrderedReady"),
        "podManagementPolicy",
    ),
    Plant(lambda o: named(o, "StatefulSet")["spec"].update(replicas=4), "replicas"),
    Plant(
        lambda o: named(o, "StatefulSet")["spec"].update(updateStrategy={"type": "OnDelete"}),
        "updateStrategy",
    ),
    Plant(
        lambda o: named(o, "StatefulSet")["spec"].pop("persistentVolumeClaimRetentionPolicy"),
        "RetentionPolicy",
    ),
    Plant(
        lambda o: named(o, "StatefulSet")["spec"]["template"]["metadata"].update(labels={"a": "b"}),
        "labels",
    ),
    Plant(
        lambda o: named(o, "DaemonSet")["spec"]["template"]["spec"].update(dnsPolicy="Default"),
        "dnsPolicy",
        "init",
    ),
    Plant(lambda o: main_pod(o)["volumes"].append({"name": "data", "emptyDir": {}}), "data"),
    Plant(
        lambda o: next(v for v in main_pod(o)["volumes"] if v["name"] == "data")["emptyDir"].update(
            medium="Memory"
        ),
        "data",
        "ephemeral",
    ),
    Plant(lambda o: second(o, "StatefulSet")["spec"].update(replicas=3), "replicas", "shards"),
    Plant(
        lambda o: second(o, "StatefulSet")["spec"].update(serviceName="larder-headless"),
        "serviceName",
        "shards",
    ),
    Plant(
        lambda o: second(o, "StatefulSet")["spec"]["persistentVolumeClaimRetentionPolicy"].update(
            whenDeleted="Delete"
        ),
        "RetentionPolicy",
        "full-shards",
    ),
)
@each_shard
def workload(render):
    """The StatefulSet or DaemonSet, and its data volume."""
    values, spec = render.values, render.workload["spec"]
    count = len(render.all("StatefulSet")) + len(render.all("DaemonSet"))
    yield from unlike("the number of workloads", count, len(render.shards))
    yield from unlike("the selector", spec.get("selector"), {"matchLabels": render.selector})
    labels = spec.get("template", {}).get("metadata", {}).get("labels", {})
    yield from unlike("the pods' labels", labels, {**values["podLabels"], **render.selector})
    update = {"type": values["updateStrategy"]["type"]}
    if render.daemonset:
        if update["type"] == "RollingUpdate":
            update["rollingUpdate"] = {"maxUnavailable": 1}
        yield from unlike("dnsPolicy", render.pod.get("dnsPolicy"), "ClusterFirstWithHostNet")
        yield from unlike(
            "hostAliases", render.pod.get("hostAliases", []), values["daemonset"]["hostAliases"]
        )
    else:
        yield from unlike("podManagementPolicy", spec.get("podManagementPolicy"), "Parallel")
        yield from unlike("replicas", spec.get("replicas"), render.replicas)
        yield from unlike("serviceName", spec.get("serviceName"), f"{render.name}-headless")
        retention = (
            {key: values["persistence"][key] for key in ("whenDeleted", "whenScaled")}
            if values["persistence"]["enabled"]
            else None
        )
        # A rollback can remove a shard that has data.
        if retention and render.shard:
            retention["whenDeleted"] = "Retain"
        yield from unlike(
            "persistentVolumeClaimRetentionPolicy",
            spec.get("persistentVolumeClaimRetentionPolicy"),
            retention,
        )
    yield from unlike("updateStrategy", spec.get("updateStrategy"), update)
    data = None
    if not values["persistence"]["enabled"]:
        data = {
            "emptyDir": {
                key: values["ephemeral"][key]
                for key in ("medium", "sizeLimit")
                if values["ephemeral"][key]
            }
        }
    elif render.daemonset:
        data = {"hostPath": {"path": values["daemonset"]["hostPath"], "type": "DirectoryOrCreate"}}
    found = [v for v in render.pod.get("volumes", []) if v["name"] == "data"]
    yield from unlike("the volume data", found, [{"name": "data", **data}] if data else [])
    yield from unlike(
        "the claim of data",
        [c["metadata"]["name"] for c in spec.get("volumeClaimTemplates", [])],
        [] if data else ["data"],
    )


@rule(
    Plant(
        lambda o: named(o, "ConfigMap", "larder-scale")["data"].update(
            {"scale.toml": 'seeds = "0"\nreplicas = 3\n'}
        ),
        "seeds",
    ),
    Plant(
        lambda o: named(o, "ConfigMap", "larder-scale")["data"].update(
            {"scale.toml": 'seeds = "0,1,2"\nreplicas = 5\n'}
        ),
        "replicas",
    ),
    Plant(
        lambda o: named(o, "ConfigMap", "larder-config")["data"].update(
            {"larder.toml": 'client_addr = "0.0.0.0:7400"\n'}
        ),
        "larder.toml",
    ),
    Plant(
        lambda o: named(o, "ConfigMap", "larder-config")["data"].update(
            {"larder.toml": "client_addr = ["}
        ),
        "TOML",
    ),
    Plant(
        lambda o: named(o, "ConfigMap", "larder-connection")["data"].pop("LARDER_PROTOCOL"),
        "connection",
    ),
    Plant(
        lambda o: named(o, "ConfigMap", "larder-connection")["data"].update(
            LARDER_ENDPOINTS="larder:7400"
        ),
        "connection",
    ),
    Plant(lambda o: main_pod(o)["volumes"][0]["configMap"].update(name="other"), "config"),
    Plant(lambda o: node(o)["volumeMounts"][1].update(subPath="larder.toml"), "mount"),
    Plant(
        lambda o: second(o, "ConfigMap", "-scale").update(
            data=named(o, "ConfigMap", "larder-scale")["data"]
        ),
        "shard 1: scale.toml",
        "shards",
    ),
)
@each_shard
def config_maps(render):
    """The configuration files are valid TOML with the requested settings, and clients get the right
    connection.
    """
    values = render.values
    seeds = "0,1,2" if render.voters >= 3 else "0"
    scale = {"seeds": seeds, "replicas": render.replicas}
    if render.shard == 0:
        scale["active_shards"] = values["activeShards"] or values["shards"]
    if render.daemonset:
        scale = {"seeds": ",".join(values["daemonset"]["seedNodes"])}
    # Without an address, nodes listen on those of their pod.
    ipv6 = "IPv6" in values["ipFamilies"] or values["ipFamilyPolicy"] == "RequireDualStack"
    listen = values["listenAddress"] or ("[::]" if ipv6 else "")
    ports = ("client", "peer", "http") if listen else ()
    config = {f"{name}_addr": f"{listen}:{PORTS[name]}" for name in ports} | values["config"]
    if not values["redis"]["enabled"]:
        config["redis_addr"] = "none"
    if values["redis"]["scripts"] != "":
        config["redis_scripts"] = values["redis"]["scripts"]
    if values["redis"]["consistency"] != "linearizable":
        config["redis_consistency"] = values["redis"]["consistency"]
    for name, key, wanted in (("scale", "scale.toml", scale), ("config", "larder.toml", config)):
        source = f"{render.name if name == 'scale' else render.fullname}-{name}"
        try:
            found = tomllib.loads(render.get("ConfigMap", source)["data"].get(key, ""))
            yield from unlike(f"{key}, seeds or replicas or a setting,", found, wanted)
        except tomllib.TOMLDecodeError as error:
            yield f"{key} is not TOML: {error}"
        volume = {"name": name, "configMap": {"name": source}}
        yield from unlike(
            f"the volume {name}",
            [v for v in render.pod.get("volumes", []) if v["name"] == name],
            [volume],
        )
        # No subPath: kubelet does not update files mounted that way.
        mount = {"name": name, "mountPath": f"/etc/larder/{name}", "readOnly": True}
        yield from unlike(
            f"the mount of {name}",
            [m for m in render.node.get("volumeMounts", []) if m["name"] == name],
            [mount],
        )
    host = f"{render.fullname}.{render.namespace}.svc.{values['clusterDomain']}"
    connection = {
        "LARDER_ENDPOINTS": f"{host}:7400",
        "LARDER_CLIENT_PORT": "7400",
        "LARDER_PROTOCOL": "grpc",
    }
    if values["keys"]["enabled"]:
        connection["LARDER_KEYS_DIR"] = "/etc/larder/keys"
    if values["tls"]["name"]:
        connection["LARDER_TLS_NAME"] = values["tls"]["name"]
    if "redis" in render.ports:
        encrypted = values["keys"]["enabled"] and values["tls"]["plaintext"] == "none"
        connection["LARDER_REDIS_URL"] = f"redis{'s' if encrypted else ''}://{host}:6379"
    yield from unlike(
        "the ConfigMap connection",
        render.get("ConfigMap", f"{render.fullname}-connection")["data"],
        connection,
    )


@rule(
    Plant(lambda o: drop(o, "ConfigMap", "larder-shards"), "is []", "shards"),
    Plant(
        lambda o: named(o, "ConfigMap", "larder-shards").update(data={"used": ""}), "used", "shards"
    ),
    Plant(lambda o: o.append({"kind": "ConfigMap", "metadata": {"name": "larder-shards"}}), "null"),
)
def shards_with_data(render):
    """Several shards have a ConfigMap in which the nodes list those with data. An upgrade would
    overwrite every key that the manifest has.
    """
    name = f"{render.fullname}-shards"
    found = [o.get("data") for o in render.all("ConfigMap") if o["metadata"]["name"] == name]
    yield from unlike(f"the data of the ConfigMap {name}", found, [None] if render.sharded else [])


@rule(
    Plant(
        lambda o: named(o, "Service", "larder-headless")["spec"].pop("publishNotReadyAddresses"),
        "publishNotReadyAddresses",
    ),
    Plant(
        lambda o: named(o, "Service", "larder-headless")["spec"].update(clusterIP="10.0.0.1"),
        "clusterIP",
    ),
    Plant(
        lambda o: named(o, "Service", "larder")["spec"].update(publishNotReadyAddresses=True),
        "publishNotReadyAddresses",
    ),
    Plant(
        lambda o: named(o, "Service", "larder")["spec"]["selector"].pop(
            "app.kubernetes.io/component"
        ),
        "selector",
    ),
    Plant(lambda o: named(o, "Service", "larder")["spec"]["ports"][0].update(port=80), "ports"),
    Plant(lambda o: named(o, "Service", "larder")["spec"].update(type="NodePort"), "type"),
    Plant(
        lambda o: as_first(second(o, "Service", "-headless")["spec"]["selector"]),
        "larder-shard1-headless: selector",
        "shards",
    ),
)
@each_shard
def services(render):
    """The headless Service lists all nodes, the clients' Service only those that are ready."""
    values = render.values["service"]
    for name in [render.fullname] + ([] if render.daemonset else [f"{render.name}-headless"]):
        spec = render.get("Service", name)["spec"]
        headless = name != render.fullname
        selector = render.release_labels if render.sharded and not headless else render.selector
        yield from unlike(f"Service {name}: selector", spec.get("selector"), selector)
        yield from unlike(
            f"Service {name}: clusterIP", spec.get("clusterIP"), "None" if headless else None
        )
        yield from unlike(
            f"Service {name}: publishNotReadyAddresses",
            spec.get("publishNotReadyAddresses", False),
            headless,
        )
        yield from unlike(
            f"Service {name}: type", spec.get("type"), "ClusterIP" if headless else values["type"]
        )
        ports = {port["name"]: (port["port"], port["targetPort"]) for port in spec.get("ports", [])}
        wanted = {
            port: (PORTS[port], render.port_name(port) if headless else port)
            for port in ("client", "peer", "redis", "redis-cluster")
            if port in render.ports and (headless or port != "peer")
        }
        yield from unlike(f"Service {name}: ports", ports, wanted)
        for key in ("ipFamilyPolicy", "ipFamilies"):
            yield from unlike(f"Service {name}: {key}", spec.get(key), render.values[key] or None)
    count = 1 if render.daemonset else 1 + len(render.shards)
    yield from unlike("the number of Services", len(render.all("Service")), count)


def pod_templates(objects):
    """Everything that creates pods, as (its name, the pods' labels, the names of their ports)."""
    for o in objects:
        spec = o.get("spec") or {}
        spec = spec["jobTemplate"]["spec"] if o["kind"] == "CronJob" else spec
        pod = o if o["kind"] == "Pod" else spec.get("template")
        if pod:
            ports = {p["name"] for _, c in containers(pod["spec"]) for p in c.get("ports", [])}
            yield o["metadata"]["name"], pod["metadata"]["labels"], ports


@rule(
    Plant(
        lambda o: as_first(named(o, "Service", "larder")["spec"]["selector"]),
        "port client",
        "shards",
    ),
    Plant(
        lambda o: named(o, "Service", "larder")["spec"]["ports"][0].update(targetPort=7400),
        "larder-check",
        "shards",
    ),
    Plant(
        lambda o: backup_pod(o)["containers"][0].update(ports=[{"name": "redis"}]),
        "larder-backup",
        "full-shards",
    ),
    Plant(
        lambda o: second_pod(o)["containers"][0].update(ports=node(o)["ports"]),
        "port redis-cluster",
        "full-shards",
    ),
)
def clients_reach_only_nodes(render):
    """The client Service leads to the nodes of all shards, and for Redis Cluster to those of shard
    0. Kubernetes leaves out a pod that the selector matches if it lacks the port's name.
    """
    spec = render.get("Service", render.fullname)["spec"]
    for port in spec.get("ports", []):
        target = port["targetPort"]
        reached = [
            name
            for name, labels, ports in pod_templates(render.objects)
            if spec["selector"].items() <= labels.items()
            and (isinstance(target, int) or target in ports)
        ]
        shards = [render] if port["name"] == "redis-cluster" else render.shards
        wanted = sorted(shard.name for shard in shards)
        yield from unlike(f"what is behind the port {port['name']}", sorted(reached), wanted)


@rule(
    Plant(lambda o: named(o, "NetworkPolicy")["spec"]["ingress"][0].pop("from"), "peer"),
    Plant(
        lambda o: named(o, "NetworkPolicy")["spec"]["ingress"][1]["ports"].append(
            {"port": "peer", "protocol": "TCP"}
        ),
        "peer",
    ),
    Plant(lambda o: named(o, "NetworkPolicy")["spec"]["ingress"][1].pop("ports"), "peer"),
    Plant(
        lambda o: named(o, "NetworkPolicy")["spec"]["policyTypes"].append("Egress"), "policyTypes"
    ),
    Plant(lambda o: drop(o, "NetworkPolicy"), "NetworkPolicy"),
    Plant(lambda o: named(o, "NetworkPolicy")["spec"]["ingress"].pop(2), "http"),
    Plant(
        lambda o: second(o, "NetworkPolicy")["spec"]["ingress"][1]["from"].pop(0),
        "shard 1: who may reach the port client",
        "full-shards",
    ),
)
@each_shard
def network_policy(render):
    """Only a shard's nodes reach its peer port. The other ports are open, or limited to the listed
    sources, the release's pods, which include the other shards, and pods with the label of a
    client. Egress is unrestricted.
    """
    wanted = render.values["networkPolicy"]["enabled"] and not render.daemonset
    count = len(render.all("NetworkPolicy"))
    yield from unlike("the number of NetworkPolicy objects", count, wanted * len(render.shards))
    spec = render.get("NetworkPolicy", render.name)["spec"]
    if not wanted or not spec:
        return
    yield from unlike("policyTypes", spec["policyTypes"], ["Ingress"])
    yield from unlike("podSelector", spec["podSelector"], {"matchLabels": render.selector})
    client = {"larder/client": render.fullname}
    own = [{"podSelector": {"matchLabels": each}} for each in (render.release_labels, client)]
    policy = render.values["networkPolicy"]
    may = {
        "peer": [{"podSelector": {"matchLabels": render.selector}}],
        "client": [*own, *policy["clients"]] if policy["clients"] else None,
        "http": policy["http"] or None,
    }
    for port in render.ports.keys() & {"redis", "redis-cluster"}:
        may[render.port_name(port)] = may["client"]
    for port, sources in may.items():
        # A rule without ports applies to all ports.
        rules = [
            r.get("from")
            for r in spec["ingress"]
            if port in [p["port"] for p in r.get("ports", [{"port": port}])]
        ]
        yield from unlike(f"who may reach the port {port}", rules, [sources])


@rule(
    Plant(lambda o: main_pod(o)["affinity"]["podAntiAffinity"].clear(), "anti-affinity"),
    Plant(
        lambda o: main_pod(o)["topologySpreadConstraints"][0]["labelSelector"].update(
            matchLabels={}
        ),
        "topologySpread",
    ),
    Plant(lambda o: main_pod(o).pop("topologySpreadConstraints"), "topologySpread"),
    Plant(
        lambda o: main_pod(o).update(
            affinity={"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": []}}
        ),
        "anti-affinity",
        "init",
    ),
    Plant(
        lambda o: second_pod(o).update(affinity=main_pod(o)["affinity"]),
        "shard 1: the anti-affinity",
        "shards",
    ),
)
@each_shard
def spread(render):
    """Pods are spread over machines by the preset, and over zones by a constraint that selects the
    nodes.
    """
    values, terms = render.values, render.pod.get("affinity", {}).get("podAntiAffinity", {})
    preset = "none" if render.daemonset else values["antiAffinity"]
    term = {
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": {"matchLabels": render.selector},
    }
    required, preferred = (
        "requiredDuringSchedulingIgnoredDuringExecution",
        "preferredDuringSchedulingIgnoredDuringExecution",
    )
    given = values["affinity"].get("podAntiAffinity", {})
    wanted = {key: list(value) for key, value in given.items()}
    if preset == "hard":
        wanted.setdefault(required, []).append(term)
    elif preset == "soft":
        wanted.setdefault(preferred, []).append({"weight": 100, "podAffinityTerm": term})
    yield from unlike("the anti-affinity", terms, wanted)
    for key in ("nodeAffinity", "podAffinity"):
        yield from unlike(key, render.pod.get("affinity", {}).get(key), values["affinity"].get(key))
    constraint = {
        key: values["topologySpread"][key]
        for key in ("maxSkew", "topologyKey", "whenUnsatisfiable")
    }
    constraint["labelSelector"] = {"matchLabels": render.selector}
    spreads = [constraint] if values["topologySpread"]["enabled"] and not render.daemonset else []
    yield from unlike(
        "topologySpreadConstraints", render.pod.get("topologySpreadConstraints", []), spreads
    )


@rule(
    Plant(lambda o: named(o, "Pod")["spec"]["containers"][0]["args"].__setitem__(2, "5"), "check"),
    Plant(lambda o: named(o, "Pod")["spec"]["containers"][0].pop("envFrom"), "envFrom"),
    Plant(lambda o: named(o, "Pod")["metadata"]["annotations"].clear(), "hook"),
    Plant(
        lambda o: named(o, "Pod")["metadata"]["labels"].update(
            {"app.kubernetes.io/component": "node"}
        ),
        "labels",
    ),
    Plant(lambda o: drop(o, "Pod"), "check"),
    Plant(lambda o: named(o, "Pod")["spec"].pop("priorityClassName"), "priority", "full"),
    Plant(
        lambda o: named(o, "Pod")["spec"].update(
            hostAliases=[{"ip": "192.0.2.1", "hostnames": ["n1"]}]
        ),
        "hostAliases",
        "init",
    ),
    Plant(
        lambda o: named(o, "Pod")["spec"]["containers"][0]["args"].extend(["--expect-voters", "3"]),
        "check",
        "init",
    ),
    Plant(
        lambda o: named(o, "Pod")["spec"]["containers"][0]["args"].remove("--expect-shards"),
        "check",
        "shards",
    ),
)
def helm_test(render):
    """`helm test` runs `larder check` as a client, expects the right number of voters, and is not
    selected as a node.
    """
    check = render.get("Pod", f"{render.fullname}-check")
    if not render.daemonset and render.values["replicas"] == 0:
        yield from unlike("the number of pods to check nothing", len(render.all("Pod")), 0)
        return
    container = check["spec"].get("containers", [{}])[0]
    # The number of voters applies to every shard.
    same = not render.daemonset and len({shard.voters for shard in render.shards}) == 1
    expect = ["--expect-voters", str(render.voters)] if same else []
    expect += ["--expect-shards", str(len(render.shards))] if render.sharded else []
    yield from unlike(
        "the args of check", container.get("args"), ["check", *expect, "--timeout", "30s"]
    )
    connection = [{"configMapRef": {"name": f"{render.fullname}-connection"}}]
    yield from unlike("envFrom of check", container.get("envFrom"), connection)
    # `larder check` connects to every node by name. It is not on the host's network, so it needs
    # the host aliases.
    yield from unlike(
        "hostAliases of check",
        check["spec"].get("hostAliases", []),
        render.values["daemonset"]["hostAliases"],
    )
    yield from unlike(
        "the hook of check", check["metadata"].get("annotations", {}).get("helm.sh/hook"), "test"
    )
    if render.selector.items() <= check["metadata"].get("labels", {}).items():
        yield "the labels of check are those of a node, and clients would be sent to it"
    yield from client_pod("check", check["metadata"], check["spec"], render.values["test"])


def client_pod(what, metadata, pod, own):
    """The pods of backups and of `helm test` have settings of their own. Otherwise a quota, or a
    rule about labels, could refuse them for ever.
    """
    container = pod.get("containers", [{}])[0]
    yield from unlike(f"resources of {what}", container.get("resources"), own["resources"])
    yield from unlike(
        f"priority class of {what}", pod.get("priorityClassName", ""), own["priorityClassName"]
    )
    for key, given in (("labels", own["podLabels"]), ("annotations", own["podAnnotations"])):
        if not given.items() <= metadata.get(key, {}).items():
            yield f"the {key} of {what} lack {json.dumps(given)}"


NO_PRUNE = {
    "argocd.argoproj.io/sync-options": "Prune=false",
    "kustomize.toolkit.fluxcd.io/prune": "disabled",
}


def backup_resources(values):
    """The default memory limit follows `value_bytes` of the nodes."""
    resources = values["backup"]["resources"]
    if resources["limits"]["memory"] != "128Mi":
        return resources
    number, unit = re.fullmatch(r"(.*)([MG]i)", values["resources"]["limits"]["memory"]).groups()
    value_mib = min(float(number) * {"Mi": 1, "Gi": 1024}[unit] / 64, 64)
    memory = f"{max(128, math.ceil(64 + 6 * value_mib))}Mi"
    return resources | {"limits": resources["limits"] | {"memory": memory}}


def backup_pod(objects):
    return named(objects, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"]


@rule(
    Plant(lambda o: drop(o, "CronJob"), "CronJob", "backup"),
    Plant(lambda o: drop(o, "PersistentVolumeClaim"), "PersistentVolumeClaim", "backup"),
    Plant(lambda o: o.append({"kind": "CronJob", "metadata": {}}), "CronJob"),
    Plant(lambda o: named(o, "CronJob")["spec"].update(schedule="@hourly"), "schedule", "backup"),
    Plant(lambda o: named(o, "CronJob")["spec"].pop("concurrencyPolicy"), "concurrency", "backup"),
    Plant(lambda o: backup_pod(o)["containers"][0]["args"].pop(), "args", "backup"),
    Plant(lambda o: backup_pod(o)["containers"][0].pop("envFrom"), "envFrom", "backup"),
    Plant(lambda o: backup_pod(o)["containers"][0].pop("resources"), "resources", "backup"),
    Plant(lambda o: backup_pod(o).pop("priorityClassName"), "priority", "full"),
    Plant(
        lambda o: named(o, "CronJob")["spec"]["jobTemplate"]["spec"].pop("activeDeadlineSeconds"),
        "deadline",
        "backup",
    ),
    Plant(lambda o: named(o, "CronJob")["spec"].pop("timeZone"), "time zone", "full"),
    Plant(
        lambda o: backup_pod(o)["volumes"][1]["secret"]["items"][1].update(key="token"),
        "volumes",
        "backup",
    ),
    Plant(
        lambda o: named(o, "PersistentVolumeClaim")["metadata"].pop("annotations"),
        "uninstalled",
        "backup",
    ),
    *(
        Plant(
            lambda o, k=key: named(o, "PersistentVolumeClaim")["metadata"]["annotations"].pop(k),
            "prune",
            "backup",
        )
        for key in NO_PRUNE
    ),
    Plant(lambda o: named(o, "CronJob")["spec"].update(suspend=False), "suspended", "full"),
    Plant(
        lambda o: named(o, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["metadata"][
            "labels"
        ].update({"app.kubernetes.io/component": "node"}),
        "labels",
        "backup",
    ),
)
def backups(render):
    """Backups run only by a schedule, with the token of an administrator, and their volume outlives
    the release. The pod may reach the nodes, and is not selected as one.
    """
    backup, keys = render.values["backup"], render.values["keys"]
    wanted = int(bool(backup["schedule"]))
    own_claim = wanted and not backup["existingClaim"]
    yield from unlike("the number of CronJobs", len(render.all("CronJob")), wanted)
    claims = render.all("PersistentVolumeClaim")
    yield from unlike("the number of PersistentVolumeClaims", len(claims), int(own_claim))
    if not wanted or not render.all("CronJob"):
        return
    spec = render.get("CronJob", f"{render.fullname}-backup")["spec"]
    yield from unlike("the schedule", spec.get("schedule"), backup["schedule"])
    yield from unlike("the time zone", spec.get("timeZone", ""), backup["timeZone"])
    yield from unlike("the concurrency policy", spec.get("concurrencyPolicy"), "Forbid")
    # Otherwise a pod that cannot start would keep all later backups from beginning.
    deadline = spec["jobTemplate"]["spec"].get("activeDeadlineSeconds")
    yield from unlike("the deadline", deadline, backup["deadlineSeconds"])
    suspended = backup["suspend"] or (not render.daemonset and render.values["replicas"] == 0)
    yield from unlike("whether backups are suspended", spec.get("suspend"), suspended)
    template = spec["jobTemplate"]["spec"]["template"]
    labels = {
        **backup["podLabels"],
        **render.selector,
        "app.kubernetes.io/component": "backup",
    }
    yield from unlike("the labels of backups", template["metadata"]["labels"], labels)
    (container,) = template["spec"]["containers"]
    args = ["backup", "/backups", "--keep", str(backup["keep"])]
    yield from unlike("the args of backups", container["args"], args)
    connection = [{"configMapRef": {"name": f"{render.fullname}-connection"}}]
    yield from unlike("envFrom of backups", container.get("envFrom"), connection)
    own = backup | {"resources": backup_resources(render.values)}
    yield from client_pod("backups", template["metadata"], template["spec"], own)
    claim = backup["existingClaim"] or f"{render.fullname}-backups"
    volumes = [{"name": "backups", "persistentVolumeClaim": {"claimName": claim}}]
    if render.values["tls"]["existingSecret"]:
        volumes.append(from_two_secrets(render.values, ["ca.crt"], ["admin-token"]))
    elif keys["enabled"]:
        items = [{"key": name, "path": name} for name in ("ca.crt", "admin-token")]
        secret = keys["existingSecret"] or f"{render.fullname}-keys"
        volumes.append({"name": "keys", "secret": {"secretName": secret, "items": items}})
    yield from unlike("the volumes of backups", template["spec"]["volumes"], volumes)
    mounts = [mount["name"] for mount in container["volumeMounts"]]
    yield from unlike("the mounts of backups", mounts, [volume["name"] for volume in volumes])
    for claim in claims:
        annotations = claim["metadata"].get("annotations", {})
        if annotations.get("helm.sh/resource-policy") != "keep":
            yield "the backups are deleted when the release is uninstalled"
        if any(word not in annotations.get(key, "") for key, word in NO_PRUNE.items()):
            yield "a GitOps tool may prune the backups when the schedule is emptied"


@rule(
    Plant(lambda o: named(o, "StatefulSet")["metadata"].update(namespace="default"), "namespace"),
    Plant(
        lambda o: named(o, "ConfigMap", "larder-scale")["metadata"]["labels"].pop(
            "app.kubernetes.io/instance"
        ),
        "labels",
    ),
    Plant(lambda o: o.append(named(o, "Service", "larder")), "twice"),
    Plant(lambda o: node(o).update(image="larder:latest"), "image"),
)
def identity(render):
    """Every object is in the namespace, has the release's labels and exists once. All pods use one
    image.
    """
    seen = set()
    extra = {
        (o["kind"], o["metadata"]["name"])
        for o in render.values["extraObjects"]
        if "{{" not in o["metadata"]["name"]
    }
    image = render.values["image"]
    wanted = (
        f"{image['repository']}@{image['digest']}"
        if image["digest"]
        else f"{image['repository']}:{image['tag'] or render.app_version}"
    )
    for o in render.objects:
        name = (o["kind"], o["metadata"].get("name"))
        if name in seen:
            yield f"{name} is there twice"
        seen.add(name)
        if name in extra:
            continue
        yield from unlike(
            f"the namespace of {name}", o["metadata"].get("namespace"), render.namespace
        )
        if not render.release_labels.items() <= o["metadata"].get("labels", {}).items():
            yield f"the labels of {name} do not say whose it is"
    for whose, _, pod in pods(render.objects):
        for _, container in containers(pod):
            yield from unlike(
                f"{whose}: the image of {container['name']}", container.get("image"), wanted
            )


@rule(
    Plant(
        lambda o: environment(o, "LARDER_PEER_TEMPLATE").update(value="x.svc.cluster.local"),
        "cluster.local",
        "domain",
    ),
)
def domain(render):
    """The cluster's domain comes only from the value."""
    if render.values["clusterDomain"] != "cluster.local" and "cluster.local" in json.dumps(
        render.objects
    ):
        yield "cluster.local is written out somewhere"


def metric_names():
    """Every metric name in crates/core/src/observe: written out, or registered without prefix."""
    files = (REPOSITORY / "crates/core/src/observe").glob("*.rs")
    source = "".join(file.read_text() for file in files)
    registered = re.findall(r'(?:registry,|register\()\s*"([a-z_]+)"', source)
    gauges = re.findall(r'gauge\(\s*(?:&mut )?registry,\s*"([a-z_]+)"', source)
    names = [*gauges, *(f"{name}_total" for name in registered)]
    return set(re.findall(r"\blarder_[a-z_]+", source)) | {f"larder_{name}" for name in names}


def expression(text, selector):
    """Yields a sentence if an expression is not valid PromQL, names an unknown metric, or selects
    other pods.
    """
    known, found = metric_names(), []

    def visit(expr):
        if isinstance(expr, promql_parser.VectorSelector):
            found.append((expr.name, str(expr)))

    try:
        promql_parser.walk(promql_parser.parse(text), visit)
    except ValueError as error:
        yield f"{text} is not valid PromQL: {error}"
    for name, whole in found:
        wanted = selector
        if name.startswith("kube_"):
            # These metrics are of a StatefulSet, DaemonSet or CronJob, and not of its pods.
            end = '-backup"' if name.startswith("kube_cronjob") else '"'
            wanted = [part.replace("-[", end) for part in selector]
        base = re.sub("_(bucket|sum|count)$", "", name)
        foreign = name == "up" or name.startswith("kube")
        if not foreign and not known & {name, *({base, base + "_count"} if base != name else ())}:
            yield f"{text}: Larder has no metric {name}"
        if any(part not in whole for part in wanted):
            yield f"{text}: {whole} does not keep to {' and '.join(wanted)}"


@rule(
    Plant(
        lambda o: alert(o, 0).update(expr="sum(larder_leaders{})"),
        "no metric larder_leaders",
        "full",
    ),
    Plant(lambda o: alert(o, 0).update(expr="sum(larder_raft_term"), "not valid PromQL", "full"),
    Plant(lambda o: alert(o, 0).update(expr="larder_raft_term > 1"), "does not keep to", "full"),
    Plant(lambda o: alert(o, 0)["annotations"].pop("summary"), "summary", "full"),
    Plant(
        lambda o: named(o, "PodMonitor")["spec"]["podMetricsEndpoints"][0].update(port="client"),
        "PodMonitor",
        "full",
    ),
    Plant(
        lambda o: named(o, "PodMonitor")["spec"]["selector"].update(matchLabels={}),
        "PodMonitor",
        "full",
    ),
    Plant(
        lambda o: named(o, "ConfigMap", "larder-dashboard")["data"].update({BOARD: "{"}),
        "dashboard",
        "full",
    ),
    Plant(lambda o: renamed_board(o, '"title": "Larder larder in cache"'), "title", "full"),
    Plant(
        lambda o: named(o, "ConfigMap", "larder-dashboard")["metadata"]["labels"].pop(
            "grafana_dashboard"
        ),
        "dashboard",
        "full",
    ),
    Plant(lambda o: broken_panel(o), "no metric larder_keys", "full"),
    Plant(lambda o: o.append({"kind": "PodMonitor", "metadata": {}}), "PodMonitor"),
    Plant(
        lambda o: named(o, "PodMonitor")["spec"]["selector"]["matchExpressions"][0]["values"].pop(),
        "PodMonitor",
        "full-shards",
    ),
    Plant(lambda o: named(o, "PrometheusRule")["spec"]["groups"].pop(), "groups", "full-shards"),
    Plant(lambda o: alert(o, 0)["labels"].pop("shard"), "label shard", "full-shards"),
)
def monitoring(render):
    """Monitoring is off by default. Alerts and panels are valid PromQL over Larder's metrics of
    this release.
    """
    metrics = render.values["metrics"]
    wanted = {
        "PodMonitor": metrics["podMonitor"]["enabled"],
        "PrometheusRule": metrics["prometheusRule"]["enabled"],
    }
    for kind, enabled in wanted.items():
        yield from unlike(f"the number of {kind} objects", len(render.all(kind)), int(enabled))
    if wanted["PodMonitor"]:
        spec = render.get("PodMonitor", render.fullname)["spec"]
        selector = {"matchLabels": render.selector}
        if render.sharded:
            key = "app.kubernetes.io/component"
            components = [shard.selector[key] for shard in render.shards]
            nodes = {"key": key, "operator": "In", "values": components}
            selector = {"matchLabels": render.release_labels, "matchExpressions": [nodes]}
        yield from unlike("the PodMonitor's selector", spec.get("selector"), selector)
        endpoint = {
            "port": "http",
            "path": "/metrics",
            "interval": metrics["podMonitor"]["interval"],
        }
        yield from unlike("the PodMonitor's endpoints", spec.get("podMetricsEndpoints"), [endpoint])
    groups = render.get("PrometheusRule", render.fullname)["spec"].get("groups", [])
    names = [shard.name for shard in render.shards if wanted["PrometheusRule"]]
    yield from unlike("the groups of alerts", [group["name"] for group in groups], names)
    for shard, group in zip(render.shards, groups):
        for entry in group["rules"]:
            yield from expression(
                entry["expr"], [f'namespace="{render.namespace}"', f"{shard.name}-["]
            )
            label = str(shard.shard) if render.sharded and entry["alert"] not in COMMON else None
            yield from unlike(
                f"the label shard of {entry['alert']}", entry["labels"].get("shard"), label
            )
            if (
                not entry["annotations"].keys() >= {"summary", "description"}
                or "severity" not in entry["labels"]
            ):
                yield f"alert {entry['alert']} lacks a summary, a description or a severity"
    if metrics["dashboard"]["enabled"]:
        board = render.get("ConfigMap", f"{render.fullname}-dashboard")
        if (
            not metrics["dashboard"]["labels"].items()
            <= board["metadata"].get("labels", {}).items()
        ):
            yield "the dashboard lacks the labels by which the sidecar finds it"
        try:
            name = f"{render.namespace}-{render.fullname}.json"
            content = json.loads(board["data"].get(name, ""))
            panels = content["panels"]
        except ValueError as error:
            yield f"the dashboard is not JSON: {error}"
            return
        # Grafana saves no dashboard if two have the same.
        title = f"Larder {render.fullname} in {render.namespace}"
        yield from unlike("the dashboard's title", content["title"], title)
        if not re.fullmatch(r"larder-[0-9a-f]{16}", content["uid"]):
            yield f"the dashboard's uid is {content['uid']}, and not of this release"
        for target in [target for panel in panels for target in panel["targets"]]:
            text = target["expr"].replace("$__rate_interval", "5m")
            yield from expression(text, ['namespace="$namespace"', 'job="$job"'])


def alert(objects, index):
    return named(objects, "PrometheusRule")["spec"]["groups"][0]["rules"][index]


BOARD = "cache-larder.json"
# The alerts that concern all shards together.
COMMON = {"LarderBackupMissing", "LarderMoveWaits", "LarderKeyspaceFrozen"}


def broken_panel(objects):
    data = named(objects, "ConfigMap", "larder-dashboard")["data"]
    data[BOARD] = data[BOARD].replace("larder_state_keys", "larder_keys")


def renamed_board(objects, title):
    data = named(objects, "ConfigMap", "larder-dashboard")["data"]
    data[BOARD] = data[BOARD].replace(title, '"title": "Larder"')
