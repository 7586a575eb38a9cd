"""Tests of charts/larder, without a cluster.

helm renders a matrix of values and Kubernetes versions. kubernetes-validate, yamllint and rules.py
check the results, and planted violations show that each of them can fail. Prometheus' promtool runs
the alerts. Only the exhaustive run has checkov, which takes minutes to install.
"""

import base64
import copy
import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import product
from pathlib import Path
from threading import Lock

import kubernetes_validate
import pytest
import yaml
import yamllint.config
import yamllint.linter

import alerts
import api_server
import rules
import values_table
from harness import tools
from harness.fixtures import directory

HERE = Path(__file__).resolve().parent
REPOSITORY = rules.REPOSITORY
CHART = REPOSITORY / "charts/larder"
EXAMPLES = CHART / "examples"
# The oldest version that Chart.yaml allows, two in between, and the newest with a known schema.
KUBERNETES = ["1.27.0", "1.30.0", "1.33.0", "1.37.0"]
RELEASE, NAMESPACE = "larder", "cache"
# kubernetes-validate has no schema for these custom resources, so only the rules check them.
CUSTOM = {"PodMonitor", "PrometheusRule", "Certificate", "Issuer"}
# Without their Role, the nodes cannot make their keys.
NO_RBAC = {"rbac": {"create": False}, "keys": {"existingSecret": "my-keys"}}
SEEDS = {"mode": "daemonset", "daemonset": {"seedNodes": ["n1", "n2", "n3"]}}
# Examples that are no values, but manifests of their own.
MANIFESTS = {
    "application-pod.yaml",
    "client-pod.yaml",
    "backup-to-object-store.yaml",
    "bench-job.yaml",
    "import-job.yaml",
    "production-application.yaml",
    "undo-flush-job.yaml",
}
# The renders that plants change.
BASES = {
    "default": {},
    "one": {"replicas": 1},
    "norbac": NO_RBAC,
    "open": {"keys": {"enabled": False}},
    "ephemeral": {"persistence": {"enabled": False}},
    "limited": {
        "persistence": {"enabled": False},
        "ephemeral": {"sizeLimit": "2Gi"},
        "resources": {"limits": {"ephemeral-storage": "1.5Gi"}},
    },
    "domain": {"clusterDomain": "example.internal"},
    "backup": {"backup": {"schedule": "0 3 * * *"}},
    "shards": {"shards": 3, "shardReplicas": {"1": 5, "2": 1}},
    "keyspaces": {"shards": 2, "keyspaces": {"1": {"maxMemory": "8Mi", "shard": 1}}},
    "spread": {"shards": 2, "keyspaces": {"default": {"spread": True, "splitMulti": True}}},
    "init": {
        "mode": "daemonset",
        "daemonset": {"seedNodes": ["n1", "n2", "n3"], "initDir": {"enabled": True}},
    },
}
# The chart's only question to the cluster, unless a role has its token in a Secret.
LOOKUP = 'lookup "v1" "ConfigMap" .Namespace (printf "%s-shards" $fullname)'
WORK = Path()
LOCK = Lock()
# Without --exhaustive, only these cases get `helm lint`, yamllint, a search for gaps in their
# notes, and the schemas of every version of Kubernetes; the others get those of the oldest and the
# newest. Only `full` is rendered for each version. No template may depend on the version: see
# `two_renders_are_equal`.
SAMPLE = ("default", "full", "full-daemonset", "init", "limited", "ipv6")
IS_EXHAUSTIVE = False


class Failed(Exception):
    """A failed test, with what was found."""


def test(function):
    """Makes pytest collect the function, whatever its name."""
    function.__test__ = True
    return function


def report(problems):
    problems = list(problems)
    if problems:
        raise Failed(
            "\n".join(
                problems[:40] + ([f"and {len(problems) - 40} more"] if len(problems) > 40 else [])
            )
        )


# Values.


def read(path):
    return yaml.load(Path(path).read_text(), yaml.CSafeLoader)


@cache
def defaults():
    return read(CHART / "values.yaml")


def laid_over(base, over):
    """Merges values as helm does: maps are merged, everything else is replaced."""
    merged = dict(base)
    for key, value in over.items():
        both = isinstance(value, dict) and isinstance(base.get(key), dict)
        merged[key] = laid_over(base[key], value) if both else value
    return merged


def bases():
    full = read(HERE / "full.yaml")
    return BASES | {"full": full, "full-shards": full | {"shards": 2}}


def matrix():
    """The names and values of everything that is rendered."""
    cases = dict(bases())
    for replicas in (1, 3, 4, 5):
        for persistence in (True, False):
            for rbac in (True, False):
                data, access = "disk" if persistence else "memory", "rbac" if rbac else "norbac"
                name = f"replicas-{replicas}-{data}-{access}"
                cases[name] = {
                    "replicas": replicas,
                    "persistence": {"enabled": persistence},
                    **({} if rbac else NO_RBAC),
                }
    for persistence in (True, False):
        for rbac in (True, False):
            name = f"daemonset-{'disk' if persistence else 'memory'}-{'rbac' if rbac else 'norbac'}"
            cases[name] = laid_over(
                SEEDS, {"persistence": {"enabled": persistence}, **({} if rbac else NO_RBAC)}
            )
    cases["full-daemonset"] = read(HERE / "full-daemonset.yaml")
    cases["stopped"] = {"replicas": 0}
    cases["drained-shards"] = {"shards": 2, "activeShards": 1}
    cases["stopped-shards"] = {**BASES["shards"], "replicas": 0}
    cases["shards-memory-norbac"] = {"shards": 2, "persistence": {"enabled": False}, **NO_RBAC}
    cases["two"] = {"replicas": 2}
    cases["one-voter"] = {"replicas": 5, "maxVoters": 1}
    cases["recovering"] = {
        "persistence": {"enabled": False},
        "ephemeral": {"medium": "Memory", "sizeLimit": "128Mi", "onMajorityLost": "recover"},
    }
    cases["bare"] = {
        "antiAffinity": "none",
        "topologySpread": {"enabled": False},
        "networkPolicy": {"enabled": False},
        "podDisruptionBudget": {"enabled": False},
    }
    cases["named"] = {"nameOverride": "cache", "fullnameOverride": "shop-cache"}
    cases["ipv6"] = {"ipFamilies": ["IPv6"], "service": {"type": "NodePort"}}
    for example in value_examples():
        cases[f"example-{example.stem}"] = read(example)
    return cases


def is_sampled(name: str) -> bool:
    return IS_EXHAUSTIVE or name in SAMPLE


def value_examples():
    # roles.yaml renders only with a cluster, and has its own tests.
    others = MANIFESTS | {"roles.yaml"}
    return sorted(path for path in EXAMPLES.glob("*.yaml") if path.name not in others)


# Rendering.


def helm(*arguments, ok=True):
    """Runs helm and returns its output, or with `ok=False` the errors of the expected failure."""
    # helm runs hundreds of times, and too briefly to need its garbage collected.
    env = os.environ | {"GOGC": "off", "GOMEMLIMIT": "512MiB"}
    done = subprocess.run(
        ["helm", *map(str, arguments)], capture_output=True, text=True, check=False, env=env
    )
    if ok and done.returncode != 0:
        raise Failed(f"helm {' '.join(map(str, arguments))}\n{done.stderr}")
    if not ok and done.returncode == 0:
        raise Failed(f"helm {' '.join(map(str, arguments))} succeeded, and should not")
    return done.stdout if ok else done.stderr


@cache
def values_path(text):
    path = WORK / f"values-{len(list(WORK.glob('values-*')))}.json"
    path.write_text(text)
    return path


def values_file(values):
    """Writes the values to a file, once: a parallel helm may be reading it."""
    with LOCK:
        return values_path(json.dumps(values))


helm_once = cache(helm)


def template(values, *arguments, chart=CHART, ok=True, release=RELEASE, fresh=False):
    """Renders a chart. Unless it must be `fresh`, the result of an equal call is used again."""
    # helm's flags come first, and `--` keeps a release's name from being read as a flag.
    return (helm if fresh else helm_once)(
        "template",
        "--namespace",
        NAMESPACE,
        "--values",
        values_file(values),
        *arguments,
        "--",
        release,
        chart,
        ok=ok,
    )


@cache
def parsed(text):
    return [o for o in yaml.load_all(text, yaml.CSafeLoader) if o]


def render(values, text, release=RELEASE, namespace=NAMESPACE):
    app_version = read(CHART / "Chart.yaml")["appVersion"]
    return rules.Render(
        laid_over(defaults(), values), copy.deepcopy(parsed(text)), release, namespace, app_version
    )


@cache
def rendered():
    """The whole matrix as (case, Kubernetes version, values, text)."""
    jobs = [
        (name, version, values)
        for name, values in matrix().items()
        for version in (KUBERNETES if IS_EXHAUSTIVE or name == "full" else KUBERNETES[-1:])
    ]
    with ThreadPoolExecutor(max(2, os.cpu_count() or 2)) as pool:
        texts = pool.map(lambda job: template(job[2], "--kube-version", job[1]), jobs)
    return [(*job, text) for job, text in zip(jobs, texts)]


def once():
    """The matrix without renders that are the same for several versions."""
    seen = {}
    for name, _, values, text in rendered():
        seen.setdefault((name, text), values)
    return [(name, values, text) for (name, text), values in seen.items()]


def of(name):
    """A fresh render of a base, which the test may change."""
    values, text = next(
        (values, text)
        for case, version, values, text in rendered()
        if (case, version) == (name, KUBERNETES[-1])
    )
    return render(copy.deepcopy(values), text)


def workload(values, *arguments, **more):
    return render(values, template(values, *arguments, **more)).workload


# Tests.


@test
def helm_lint():
    for name, values in matrix().items():
        if not is_sampled(name):
            continue
        try:
            helm(
                "lint",
                "--strict",
                "--quiet",
                "--namespace",
                NAMESPACE,
                "--values",
                values_file(values),
                CHART,
            )
        except Failed as said:
            raise Failed(f"{name}: {said}") from said
    broken = WORK / "broken"
    shutil.copytree(CHART, broken)
    (broken / "templates/broken.yaml").write_text("kind: {{ .Values.nothing.at.all }}\n")
    helm("lint", "--strict", broken, ok=False)


@test
def the_rules_hold_in_the_whole_matrix():
    for name, values, text in once():
        made = render(values, text)
        report(
            f"{name}: {check.__name__}: {problem}"
            for check, _ in rules.RULES
            for problem in check(made)
        )
        report([f"{name}: a rule changes the objects"] if made.objects != parsed(text) else [])
    print(
        f"{len(rendered())} renders: {len(matrix())} sets of values, "
        f"Kubernetes {', '.join(KUBERNETES)}; {len(rules.RULES)} rules"
    )


@test
def every_rule_finds_its_plants():
    count, missed = 0, []
    for check, plants in rules.RULES:
        if not plants:
            missed.append(f"{check.__name__} has no plant to show that it can fail")
        for plant in plants:
            broken = of(plant.base)
            plant.change(broken.objects)
            found = list(check(broken))
            count += 1
            if not any(plant.word in problem for problem in found):
                missed.append(
                    f"{check.__name__} does not report the planted `{plant.word}`; "
                    f"it reports {found}"
                )
    report(missed)
    print(f"{count} plants, all found")


@test
def another_release_name():
    """Names contain the release, and two releases in one namespace share no object."""
    names = []
    for release in ("shop", "shop-larder-2"):
        made = render({}, template({}, release=release), release)
        report(f"{release}: {problem}" for check, _ in rules.RULES for problem in check(made))
        names.append({(o["kind"], o["metadata"]["name"]) for o in made.objects})
    report(f"both releases have {name}" for name in names[0] & names[1])


# The library would list and parse all schemas again for each object.
kubernetes_validate.utils.all_versions = cache(kubernetes_validate.utils.all_versions)
kubernetes_validate.utils.schema_contents = cache(kubernetes_validate.utils.schema_contents)


def invalid(objects, version):
    """Violations of Kubernetes' own schemas."""
    for o in objects:
        if o["kind"] not in CUSTOM:
            try:
                kubernetes_validate.validate(o, version, strict=True)
            except kubernetes_validate.ValidationError as error:
                path = ".".join(map(str, error.path))
                yield f"{o['kind']} {o['metadata'].get('name')}: {path}: {error.message}"


@test
def kubernetes_validate_strict():
    seen = set()
    for (name, _, text), version in product(once(), KUBERNETES):
        if version in KUBERNETES[1:-1] and not is_sampled(name):
            continue
        for o in parsed(text):
            key = (version, json.dumps(o, sort_keys=True))
            if key not in seen:
                seen.add(key)
                report(
                    f"{name}, Kubernetes {version}: {problem}" for problem in invalid([o], version)
                )
    for name in MANIFESTS:
        own = list(yaml.safe_load_all((EXAMPLES / name).read_text()))
        report(problem for version in KUBERNETES for problem in invalid(own, version))
    for change, word in (
        (lambda o: rules.node(o).update(securityContex={}), "securityContex"),
        (lambda o: rules.named(o, "StatefulSet")["spec"].update(replicas="3"), "replicas"),
        (
            lambda o: rules.named(o, "Service").update(
                apiVersion="v1", spec={"ports": [{"name": "x"}]}
            ),
            "port",
        ),
    ):
        broken = of("default").objects
        change(broken)
        if not any(word in problem for problem in invalid(broken, KUBERNETES[-1])):
            raise Failed(f"kubernetes-validate does not find the plant {word}")
    print(f"{len(seen)} different objects")


def lint(text):
    config = yamllint.config.YamlLintConfig((HERE / "yamllint.yaml").read_text())
    return [f"{problem.line}: {problem.message}" for problem in yamllint.linter.run(text, config)]


@test
def yamllint_of_what_is_rendered_and_written():
    written = [*CHART.glob("*.yaml"), *EXAMPLES.glob("*.yaml"), *HERE.glob("*.yaml")]
    texts = {str(path.relative_to(REPOSITORY)): path.read_text() for path in written}
    texts |= {f"{name} rendered": text for name, _, text in once() if is_sampled(name)}
    report(f"{name}:{problem}" for name, text in texts.items() for problem in lint(text))
    for broken in ("a: 1\na: 2\n", "a: 1 \n", "a:\n   b: 1\n", "a: yes\n"):
        if not lint(broken):
            raise Failed(f"yamllint finds nothing in {broken!r}")


def checkov(folder):
    """Everything that checkov finds in a folder, as (check, kind and name, title of the check)."""
    command = [
        tools.python_with("tests/deploy/chart/checkov/requirements.txt").with_name("checkov"),
        "--directory",
        folder,
        "--framework",
        "kubernetes",
        "--output",
        "json",
        "--quiet",
        "--compact",
        "--skip-download",
    ]
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL
    )
    try:
        answer = json.loads(done.stdout)
        failed, summary = answer["results"]["failed_checks"], answer["summary"]
    except (ValueError, KeyError, TypeError) as error:
        raise Failed(
            f"checkov did not answer: {error}\n{done.stdout[:2000]}\n{done.stderr[:2000]}"
        ) from error
    if summary["parsing_errors"] or not summary["passed"]:
        raise Failed(f"checkov could not read the files, or found nothing to check: {summary}")
    for entry in failed:
        kind, _, name = entry["resource"].split(".")[:3]
        yield entry["check_id"], f"{kind} {name}", entry["check_name"]


@test
@pytest.mark.exhaustive
def checkov_finds_only_what_is_allowed():
    # One call for all renders, because checkov is slow. The names tell them apart.
    texts = {
        "larder": template({}),
        "larder-memory": template(
            {"persistence": {"enabled": False}, **NO_RBAC}, release="larder-memory"
        ),
        "larder-daemonset": template(bases()["init"], release="larder-daemonset"),
        "larder-client": (EXAMPLES / "client-pod.yaml")
        .read_text()
        .replace(
            "  name: larder-client\n", f"  name: larder-client\n  namespace: {NAMESPACE}\n", 1
        ),
        "planted": template({}, release="planted-larder").replace(
            "allowPrivilegeEscalation: false",
            "allowPrivilegeEscalation: true\n            privileged: true",
            1,
        ),
    }
    folder = WORK / "checkov"
    folder.mkdir()
    for name, text in texts.items():
        (folder / f"{name}.yaml").write_text(text)
    found = set(checkov(folder))
    planted = {check for check, where, _ in found if where == "StatefulSet planted-larder"}
    found = {entry for entry in found if "planted" not in entry[1]}
    allowed = {
        (entry["check"], where): entry
        for entry in read(HERE / "checkov.yaml")
        for where in entry["where"]
    }
    hit = {(check, where) for check, where, _ in found}
    listed = "tests/deploy/chart/checkov.yaml"
    problems = [
        f"{check} on {where}: {what}; mend it, or allow it with a reason in {listed}"
        for check, where, what in sorted(found)
        if (check, where) not in allowed
    ]
    problems += [
        f"{listed} allows {check} on {where}, which is not found any more: take it out"
        for check, where in sorted(allowed.keys() - hit)
    ]
    problems += [
        f"{listed} gives no reason for {entry['check']}"
        for entry in allowed.values()
        if len(entry.get("reason", "")) < 20
    ]
    report(problems)
    if not {"CKV_K8S_16", "CKV_K8S_20"} <= planted:
        raise Failed(f"checkov does not find a privileged container; it finds {planted}")
    print(f"{len(hit)} findings, each allowed with a reason")


def unequal(values, chart=CHART):
    """Whether two renders of the same values differ."""
    return template(values, chart=chart) != template(values, chart=chart, fresh=True)


@test
def two_renders_are_equal():
    for values in ({}, bases()["full"], bases()["init"]):
        if unequal(values):
            raise Failed(f"two renders of {values} differ")
    # Two renders here cannot show a difference between two clusters, so templates must not use one.
    # _helpers.tpl may ask which shards have data, and _roles.tpl may read the Secrets of roles.
    actions = [
        action
        for path in (CHART / "templates").rglob("*.*")
        for action in re.findall(r"{{-? (?!/\*)(.*?)}}", path.read_text(), re.S)
        if (path.name, action) != ("_helpers.tpl", f"$noted := {LOOKUP} -")
        and not (path.name == "_roles.tpl" and 'lookup "v1" "Secret"' in action)
    ]
    if any("templates/validate.yaml" in text for _, _, text in once()):
        raise Failed("validate.yaml renders something")
    report(
        f"a template asks the cluster: {action}"
        for action in actions
        if re.search(r"\blookup\b|\.Capabilities\b", action)
    )
    planted = WORK / "random"
    shutil.copytree(CHART, planted)
    (planted / "templates/random.yaml").write_text("kind: ConfigMap\ndata: {{ randAlphaNum 20 }}\n")
    if not unequal({}, planted):
        raise Failed("a template with a random value is not found")


def differences(before, after, path=""):
    if isinstance(before, dict) and isinstance(after, dict):
        for key in before.keys() | after.keys():
            yield from differences(before.get(key), after.get(key), f"{path}.{key}".lstrip("."))
    elif before != after:
        yield path


@test
def scaling_changes_replicas_and_no_pod():
    for base in ({}, NO_RBAC, {"persistence": {"enabled": False}}):
        changed = {}
        for replicas in (3, 5):
            made = render(base, template({**base, "replicas": replicas}))
            changed[replicas] = {f"{o['kind']} {o['metadata']['name']}": o for o in made.objects}
        found = set(differences(changed[3], changed[5]))
        wanted = {
            "StatefulSet larder.spec.replicas",
            "ConfigMap larder-scale.data.scale.toml",
            "Pod larder-check.spec.containers",
        }
        if found != wanted:
            raise Failed(f"3 -> 5 changes {sorted(found)}, not {sorted(wanted)}")
    for before, after in ((1, 3), (5, 1), (3, 0)):
        for base in ({}, NO_RBAC):
            pods = [
                workload({**base, "replicas": replicas})["spec"]["template"]
                for replicas in (before, after)
            ]
            report(f"{before} -> {after} changes the pods: {path}" for path in differences(*pods))
    # A change of settings does restart the pods.
    pods = [
        workload({"config": config})["spec"]["template"] for config in ({}, {"log_level": "debug"})
    ]
    if list(differences(*pods)) != ["metadata.annotations.checksum/config"]:
        raise Failed(
            "a change of config does not change the pods' checksum, so no pod would restart"
        )


def changed_by(before, after):
    """The paths in which the renders of two sets of values differ."""
    return set(differences(by_name(template(before)), by_name(template(after))))


@test
def scaling_one_shard_changes_no_other():
    found = changed_by({"shards": 3}, {"shards": 3, "shardReplicas": {"1": 5}})
    wanted = [
        "ConfigMap larder-shard1-scale.data.scale.toml",
        "Pod larder-check.spec.containers",
        "StatefulSet larder-shard1.spec.replicas",
    ]
    report(rules.unlike("what changes", sorted(found), wanted))


@test
def growing_changes_little_of_shard_0():
    """Running pods keep their labels until they are replaced, and must get clients until then."""
    existing = tuple(f"{name}." for name in by_name(template({})))
    found = [path for path in changed_by({}, {"shards": 2}) if path.startswith(existing)]
    wanted = [
        "ConfigMap larder-scale.data.scale.toml",
        "Pod larder-check.spec.containers",
        "Role larder.rules",
        "Service larder.spec.selector.app.kubernetes.io/component",
        "StatefulSet larder.spec.template.spec.containers",
    ]
    report(rules.unlike("what changes", sorted(found), wanted))


@test
def the_most_shards_fit_the_longest_name():
    values = {"shards": 32, "fullnameOverride": "a" * 44}
    made = render(values, template(values))
    report(problem for check, _ in rules.RULES for problem in check(made))
    names = [o["metadata"]["name"] for o in made.all("Service")]
    report(f"the name of the Service {name} is too long" for name in names if len(name) > 63)


@test
def fewer_shards_are_drained_before_they_are_removed():
    """A value stands in for the cluster's answer. tests/deploy/k8s has a real cluster."""
    chart = WORK / "noted"
    shutil.copytree(CHART, chart)
    path = chart / "templates/_helpers.tpl"
    path.write_text(path.read_text().replace(LOOKUP, ".Values.global.noted"))
    for used, shards, kept in (
        (None, 1, 1),
        ("", 1, 1),
        ("0", 1, 1),
        ("0,2", 3, 3),
        ("0,1", 1, 2),
        ("0,2", 2, 3),
        ("0,2,10", 2, 11),
    ):
        noted = {"kind": "ConfigMap"} | ({} if used is None else {"data": {"used": used}})
        found = by_name(template({"shards": shards, "global": {"noted": noted}}, chart=chart))
        wanted = by_name(template({"shards": kept, "activeShards": shards}))
        report(f"shards={shards}, data on {used}: {path}" for path in differences(wanted, found))


@test
def a_drain_restarts_no_pod():
    found = changed_by({"shards": 3}, {"shards": 3, "activeShards": 1})
    report(rules.unlike("what changes", sorted(found), ["ConfigMap larder-scale.data.scale.toml"]))


@test
def gitops_tools_prune_nothing_of_a_shard():
    argo, flux = "argocd.argoproj.io/sync-options", "kustomize.toolkit.fluxcd.io/prune"
    kept = by_name(template({}))
    for more, options in (
        ({}, "Prune=false"),
        ({"activeShards": 1}, "Prune=false"),
        ({"commonAnnotations": {argo: "ServerSideApply=true"}}, "ServerSideApply=true,Prune=false"),
    ):
        for name, made in by_name(template({"shards": 3} | more)).items():
            annotations, labels = (made["metadata"].get(k, {}) for k in ("annotations", "labels"))
            if name in kept or name == "ConfigMap larder-shards":
                report(rules.unlike(name, annotations.get(flux), None))
                continue
            found = [annotations.get(argo), annotations.get(flux), labels.get("larder/shard")]
            shard = re.findall(r"-shard(\d)", name)
            report(rules.unlike(name, found, [options, "disabled", *shard]))


@test
def spreading_a_keyspace_changes_no_policy():
    spread, jobs = {"spread": True}, {"maxMemory": "8Mi"}
    for keyspaces, declared, spreads in (
        ({"default": spread}, None, "default"),
        ({"default": {"spread": False}}, None, None),
        ({"default": spread | {"policy": "volatile"}}, "default:0:volatile:0", "default"),
        ({"default": {}}, "default:0:noeviction:0", None),
        (
            {"1": jobs | spread | {"splitMulti": True}, "b": jobs, "default": spread},
            "1:8Mi:noeviction:0,b:8Mi:noeviction:0",
            "1:split-multi,default",
        ),
    ):
        made = by_name(template({"shards": 2, "keyspaces": keyspaces}))
        for name, wanted in ("larder", [declared, spreads]), ("larder-shard1", [None, None]):
            (node,) = made[f"StatefulSet {name}"]["spec"]["template"]["spec"]["containers"]
            env = {entry["name"]: entry.get("value") for entry in node["env"]}
            found = [env.get("LARDER_KEYSPACES"), env.get("LARDER_SPREAD_KEYSPACES")]
            report(rules.unlike(f"the keyspaces of {name} for {keyspaces}", found, wanted))
    template({"keyspaces": dict.fromkeys("abcd", jobs | spread)})


@test
def a_large_node_has_more_time_to_load_its_data():
    for limit, startup, wanted in (
        ("16Gi", {}, 300),
        ("64Gi", {}, 960),
        ("64Gi", {"periodSeconds": 5}, 384),
        ("64Gi", {"failureThreshold": 100}, 100),
    ):
        values = {"resources": {"limits": {"memory": limit}}, "probes": {"startup": startup}}
        found = render(values, template(values)).node["startupProbe"]["failureThreshold"]
        report(rules.unlike(f"the failureThreshold for {values}", found, wanted))


@test
def sizes_that_do_not_fit_and_the_keyspace_0_get_a_warning():
    def memory(limit, request=None):
        return {"resources": {"limits": {"memory": limit}, "requests": {"memory": request}}}

    half, volume = {"maxMemory": "200MiB"}, {"persistence": {"size": "40Gi"}}
    production = read(EXAMPLES / "production.yaml")
    large, daily = memory("8Gi", "8Gi"), {"backup": {"schedule": "@daily"}}
    for values, wanted in (
        (daily, []),
        (production, []),
        (laid_over(production, read(EXAMPLES / "production-shards.yaml")), []),
        (
            laid_over(production, {"resources": {"limits": {"memory": "16Gi"}}}),
            ["Set it to 16Gi", "Use volumes of 61Gi", "may take 98Gi"],
        ),
        ({"keyspaces": {"jobs": {"maxMemory": "400Mi"}}}, ["shard 0 (jobs) need 400Mi"]),
        ({"keyspaces": {"a": half, "b": half}}, ["(a, b) need 400Mi"]),
        ({"keyspaces": {"a": half, "b": half | {"shard": 1}}, "shards": 2}, []),
        (
            {"keyspaces": {"a": half | {"spread": True}, "b": half | {"shard": 1}}, "shards": 2},
            ["shard 1 (a, b) need 400Mi"],
        ),
        ({"keyspaces": {"a": half | {"policy": "allkeys-lru"}}}, []),
        ({"keyspaces": {"0": half}}, ["set keyspaces.default.policy=noeviction"]),
        (
            {"keyspaces": {"0": half | {"policy": "volatile"}, "1": half}},
            ["set keyspaces.default.policy=volatile", "(0, 1) need 400Mi"],
        ),
        ({"keyspaces": {"0": None, "10": half}}, []),
        (memory("8Gi"), ["requests.memory is 512Mi", "persistence.size is 4Gi"]),
        (large | volume, []),
        (large | volume | daily, ["backup.size is 10Gi"]),
        (large | {"persistence": {"enabled": False}, "ephemeral": {"sizeLimit": "2Gi"}}, ["Dir"]),
    ):
        metadata = by_name(template(values))["ConfigMap larder-config"]["metadata"]
        found = metadata.get("annotations", {}).get("larder/warnings", "").splitlines()
        said = notes(values)
        if len(found) != len(wanted) or not all(w in f in said for w, f in zip(wanted, found)):
            raise Failed(f"the warnings for {values} are {found}, and the notes:\n{said}")
    # The chart computes the usable memory as the nodes do.
    table = r"^\| memory limit (.*)\n.*\n\| usable memory (.*)"
    rows = re.findall(table, manual()["docs/sizing.md"].replace(",", ""), re.M)[0]
    for limit, usable in zip(*(re.findall(r"(\d+[MG]i)B", row.replace(" ", "")) for row in rows)):
        said = notes(memory(limit) | {"persistence": {"size": "1Mi"}})
        if f"{usable} of data" not in said:
            raise Failed(f"a node of {limit} holds {usable}:\n{said}")


@test
def the_memory_of_backups_follows_the_largest_value():
    for limit, own, wanted in (
        ("128Mi", {}, "128Mi"),
        ("1Gi", {}, "160Mi"),
        ("1.5Gi", {}, "208Mi"),
        ("2G", {}, "243Mi"),
        ("4Gi", {"requests": {"memory": "256Mi"}}, "448Mi"),
        ("1Ti", {}, "448Mi"),
        ("4Gi", {"limits": {"memory": "100Mi"}}, "100Mi"),
    ):
        backup = {"schedule": "@daily", "resources": own}
        values = {"resources": {"limits": {"memory": limit}}, "backup": backup}
        (container,) = rules.backup_pod(parsed(template(values)))["containers"]
        found = container["resources"]["limits"]["memory"]
        report(rules.unlike(f"the memory of backups for {values}", found, wanted))


def frozen(workload):
    return {
        key: workload["spec"][key]
        for key in ("selector", "serviceName", "volumeClaimTemplates")
        if key in workload["spec"]
    }


@test
def what_cannot_change_never_does():
    """Kubernetes refuses such an upgrade; a user would have to delete the StatefulSet."""
    golden = read(HERE / "frozen.yaml")
    # The next version of the chart, with other settings.
    newer = WORK / "newer"
    shutil.copytree(CHART, newer)
    chart = read(CHART / "Chart.yaml")
    (newer / "Chart.yaml").write_text(
        yaml.safe_dump({**chart, "version": "99.0.0", "appVersion": "99.0.0"})
    )
    others = {
        "podLabels": {"a": "b"},
        "podAnnotations": {"a": "b"},
        "maxVoters": 3,
        "image": {"tag": "99"},
        "clusterDomain": "example.internal",
    }
    for name, values in {
        "statefulset": {},
        "memory": {"persistence": {"enabled": False}},
        "daemonset": SEEDS,
    }.items():
        for found in (workload(values), workload(laid_over(others, values), chart=newer)):
            report(
                f"{name}: {path} is not what tests/deploy/chart/frozen.yaml says"
                for path in differences(golden[name], frozen(found))
            )
    grown = by_name(template(laid_over(others, {"shards": 2}), chart=newer))
    for name, found in (("statefulset", "larder"), ("shard1", "larder-shard1")):
        report(
            f"{found} of two shards: {path} is not what tests/deploy/chart/frozen.yaml says"
            for path in differences(golden[name], frozen(grown[f"StatefulSet {found}"]))
        )
    broken = workload({})
    broken["spec"]["volumeClaimTemplates"][0]["metadata"]["labels"]["helm.sh/chart"] = (
        "larder-0.1.0"
    )
    if not list(differences(golden["statefulset"], frozen(broken))):
        raise Failed("a label with the chart's version in the volume template is not found")


@test
def examples():
    names = {path.stem for path in value_examples()}
    if not names >= {"one-node", "production", "ephemeral", "daemonset", "bare-metal-clients"}:
        raise Failed(f"examples/ has only {sorted(names)}")
    readme = (CHART / "README.md").read_text()
    report(
        f"README.md does not mention examples/{path.name}"
        for path in EXAMPLES.iterdir()
        if f"(examples/{path.name})" not in readme
    )
    # So does the example of a backup, beside another program.
    (backup,) = yaml.safe_load_all((EXAMPLES / "backup-to-object-store.yaml").read_text())
    (made_by,) = backup["spec"]["jobTemplate"]["spec"]["template"]["spec"]["initContainers"]
    report(rules.unlike("the image that makes backups", made_by["image"], of("default").node["image"]))
    if "activeDeadlineSeconds" not in backup["spec"]["jobTemplate"]["spec"]:
        raise Failed("a backup that never ends would keep all later ones from beginning")
    # An application has its address and its password from the release, as variables.
    (application,) = yaml.safe_load_all((EXAMPLES / "application-pod.yaml").read_text())
    connection = of("default").get("ConfigMap", "larder-connection")["data"]
    (container,) = application["spec"]["containers"]
    used = re.findall(r"\$\((\w+)\)", " ".join(container["command"]))
    report(f"the ConfigMap has no {name}" for name in used if name not in connection)
    password = {"name": "larder-keys", "key": "password"}
    found = [entry["valueFrom"]["secretKeyRef"] for entry in container["env"]]
    report(rules.unlike("the application's password", found, [password]))
    # The example pod of a client is as secure as the chart's own, and uses its ConfigMap.
    (client,) = yaml.safe_load_all((EXAMPLES / "client-pod.yaml").read_text())
    made = of("default")
    pod = copy.deepcopy(client)
    pod["spec"]["containers"] += pod["spec"].pop("initContainers")
    for container in pod["spec"]["containers"]:
        report(rules.unlike("the client's image", container["image"], rules_image(made)))
        report(
            rules.unlike(
                "the client's envFrom",
                container["envFrom"],
                [{"configMapRef": {"name": "larder-connection"}}],
            )
        )
        report(
            f"the client has a flag: {argument}"
            for argument in container["args"]
            if argument.startswith("-")
        )
        container["args"] = []
    made.objects[:] = [pod]
    report([*rules.pod_security(made), *rules.no_shell(made)])
    # The application of the example for production has the role's service account.
    account, pod = yaml.safe_load_all((EXAMPLES / "production-application.yaml").read_text())
    (role,) = read(EXAMPLES / "production.yaml")["roles"].values()
    names = {account["metadata"]["name"], pod["spec"]["serviceAccountName"]}
    report(rules.unlike("the role", role["serviceAccounts"], [f"shop/{name}" for name in names]))
    (container,) = pod["spec"]["containers"]
    report(rules.unlike("the application's image", container["image"], rules_image(of("default"))))
    # The Job of a load test connects in the same way.
    (job,) = yaml.safe_load_all((EXAMPLES / "bench-job.yaml").read_text())
    spec = job["spec"]["template"]["spec"]
    for name in "securityContext", "volumes":
        report(rules.unlike(f"the Job's {name}", spec[name], client["spec"][name]))
    for name in "image", "command", "envFrom", "volumeMounts", "securityContext":
        found, wanted = (of_pod["containers"][0][name] for of_pod in (spec, client["spec"]))
        report(rules.unlike(f"the Job's {name}", found, wanted))


@test
def the_example_pods_work_with_production():
    """tests/deploy/k8s runs them. This finds what keeps a new example from the nodes."""
    values = read(EXAMPLES / "production.yaml")
    made = render(values, template(values))
    sources = made.get("NetworkPolicy", RELEASE)["spec"]["ingress"][1]["from"]
    admitted = [each["podSelector"]["matchLabels"] for each in sources if "podSelector" in each]
    (backup,) = rules.backup_pod(made.objects)["containers"]
    # That one runs in the application's namespace.
    for name in MANIFESTS - {"production-application.yaml"}:
        objects = [read(EXAMPLES / name)]
        ((_, labels, _),), ((_, _, pod),) = rules.pod_templates(objects), rules.pods(objects)
        if not any(selector.items() <= labels.items() for selector in admitted):
            raise Failed(f"the NetworkPolicy does not admit the pod of {name}")
        for _, container in rules.containers(pod):
            what, command = f"{name}: {container['name']}", container.get("command")
            if command == [rules.BINARY]:
                report(rules.unlike(f"{what}: the image", container["image"], backup["image"]))
            if not command or "envFrom" not in container:
                continue
            if "keys" not in [mount["name"] for mount in container.get("volumeMounts", [])]:
                raise Failed(f"{what} has no CA certificate")
            if container["args"][0] in ("backup", "restore", "import"):
                found, wanted = (each["resources"]["limits"] for each in (container, backup))
                report(rules.unlike(f"{what}: the limits", found, wanted))


def rules_image(made):
    return made.node["image"]


# (values, part of helm's error from the schema, part of the chart's own error without the schema)
REFUSED = [
    (
        {"maxVoters": 4},
        "maxVoters must be one of the following: 1, 3, 5, 7, 9",
        "maxVoters is 4: an even number",
    ),
    ({"maxVoters": 11}, "maxVoters must be one of the following", None),
    ({"replicas": -1}, "replicas: Must be greater than or equal to 0", None),
    ({"replicas": "3"}, "replicas: Invalid type. Expected: integer, given: string", None),
    ({"shards": 0}, "shards: Must be greater than or equal to 1", "set a number from 1 to 32"),
    ({"shards": 33}, "shards: Must be less than or equal to 32", "set a number from 1 to 32"),
    ({"shards": 2, "activeShards": 3}, "set a number from 1 to 2, or 0 for all", None),
    ({"extraEnv": [{"name": "LARDER_ACTIVE_SHARDS", "value": "1"}]}, "value activeShards", None),
    ({**SEEDS, "shards": 2}, "mode daemonset runs only one shard", None),
    ({"keyspaces": {"jobs": {"policy": "allkeys"}}}, "set keyspaces.jobs.maxMemory", None),
    ({"keyspaces": {"jobs": {"maxMemory": "1Mi", "shard": 1}}}, "or raise shards", None),
    ({"keyspaces": {"jobs": {"maxMemory": "1Mi", "policy": "lru"}}}, "noeviction", None),
    ({"keyspaces": {"default": {"maxMemory": "1Mi"}}}, "set only its policy", None),
    ({"keyspaces": {"default": {"splitMulti": True}}}, "set spread to true", None),
    ({"keyspaces": {"default": {"spread": "yes"}}}, "spread: Invalid type", None),
    ({"keyspaces": {"jobs": {"spread": True}}}, "set keyspaces.jobs.maxMemory", None),
    (
        {"keyspaces": dict.fromkeys("abcde", {"maxMemory": "1Mi", "spread": True})},
        "spread at most 4",
        None,
    ),
    ({"shards": 2, "shardReplicas": {"2": 5}}, "or set shardReplicas.2=null", None),
    ({"shards": 2, "shardReplicas": {"one": 5}}, "shardReplicas: Does not match pattern", None),
    ({"shards": 2, "shardReplicas": {"1": 0}}, "shardReplicas.1: Must be greater", None),
    ({"shards": 2, "fullnameOverride": "a" * 46}, "of the last shard has 53 characters", None),
    ({"extraEnv": [{"name": "LARDER_SHARDS", "value": "0"}]}, "set the value shards", None),
    ({"replica": 3}, "Additional property replica is not allowed", None),
    (
        {"persistence": {"storageclass": "fast"}},
        "Additional property storageclass is not allowed",
        None,
    ),
    ({"mode": "deployment"}, "mode must be one of the following", None),
    (
        {"mode": "daemonset"},
        "daemonset.seedNodes: Array must have at least 1 items",
        "daemonset.seedNodes names 0 hosts",
    ),
    (
        {"mode": "daemonset", "daemonset": {"seedNodes": ["a", "b"]}},
        "daemonset.seedNodes names 2 hosts: name the one or three",
        None,
    ),
    (
        {"mode": "daemonset", "daemonset": {"seedNodes": ["a", "a"]}},
        "array items[0,1] must be unique",
        None,
    ),
    ({"mode": "daemonset", "daemonset": {"seedNodes": list("abcd")}}, "at most 3 items", None),
    (
        {"mode": "daemonset", "daemonset": {"seedNodes": ["n_1"]}},
        "daemonset.seedNodes.0: Does not match pattern",
        None,
    ),
    (
        laid_over(SEEDS, {"persistence": {"storageClass": "fast"}}),
        'persistence.storageClass must be one of the following: ""',
        "mode daemonset keeps its data in daemonset.hostPath",
    ),
    ({"rbac": {"create": False}}, "keys.existingSecret=larder-keys", None),
    ({"keys": {"enabled": False, "existingSecret": "my-keys"}}, "remove one of them", None),
    (laid_over(SEEDS, {"maxVoters": 1}), "3 hosts, which all vote, but maxVoters is 1", None),
    (
        laid_over(
            SEEDS, {"daemonset": {"initDir": {"enabled": True}}, "persistence": {"enabled": False}}
        ),
        "initDir.enabled prepares",
        None,
    ),
    (
        laid_over(
            SEEDS, {"daemonset": {"initDir": {"enabled": True}}, "podSecurity": {"runAsUser": None}}
        ),
        "needs an owner for the directory",
        None,
    ),
    (
        laid_over(SEEDS, {"daemonset": {"hostPath": "var/lib"}}),
        "daemonset.hostPath: Does not match pattern",
        None,
    ),
    (
        {"daemonset": {"seedNodes": ["n1"]}},
        "daemonset.seedNodes: Array must have at most 0 items",
        "have no effect in mode statefulset",
    ),
    ({"resources": {"limits": None}}, "resources: limits is required", None),
    ({"resources": {"limits": {"memory": None}}}, "resources.limits: memory is required", None),
    ({"resources": {"limits": {"memory": "127Mi"}}}, "a node needs 128Mi or more", None),
    ({"resources": {"limits": {"memory": "0.12Gi"}}}, "a node needs 128Mi or more", None),
    (
        {"resources": {"limits": {"memory": "512MB"}}},
        "resources.limits.memory: Does not match pattern",
        '"512MB": give a number of bytes',
    ),
    ({"ephemeral": {"onMajorityLost": "recover"}}, "applies only without persistence", None),
    ({"ephemeral": {"onMajorityLost": "panic"}}, "ephemeral.onMajorityLost must be one of", None),
    (
        {"persistence": {"accessModes": ["ReadWriteMany"]}},
        "persistence.accessModes.0 must be one of",
        None,
    ),
    (
        {"extraEnv": [{"name": "LARDER_DATA_DIR", "value": "/x"}]},
        "extraEnv sets LARDER_DATA_DIR, which the chart sets itself",
        None,
    ),
    ({"extraEnv": [{"name": "LARDER_NAME", "value": "0"}]}, "extraEnv sets LARDER_NAME, but", None),
    ({"extraEnv": [{"value": "0"}]}, "extraEnv.0: name is required", None),
    (
        {"podLabels": {"app.kubernetes.io/name": "x"}},
        'podLabels: Property name of "app.kubernetes.io/name" does not match',
        None,
    ),
    ({"service": {"nodePort": 30740}}, "service.type is ClusterIP: set it to NodePort", None),
    (
        {"service": {"type": "NodePort", "loadBalancerIP": "192.0.2.1"}},
        "service.type is NodePort: set it to LoadBalancer",
        None,
    ),
    (
        {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4", "IPv6"]},
        "ipFamilies names two",
        None,
    ),
    ({"ipFamilies": ["IPv5"]}, "ipFamilies.0 must be one of", None),
    ({"clusterDomain": "cluster.local."}, "clusterDomain: Does not match pattern", None),
    ({"clusterDomain": ""}, "clusterDomain: Does not match pattern", None),
    *(
        ({"config": config}, advice, None)
        for config, advice in (
            ({"heartbeat_ms": 500}, "set config.election_timeout_min_ms=2500 and"),
            ({"election_timeout_min_ms": 299}, "less than three heartbeats"),
            ({"election_timeout_min_ms": 700}, "set config.election_timeout_max_ms above"),
            ({"log_level": "notice"}, 'unknown level "notice"'),
            ({"log_level": "info,larder::raft=verbose"}, "set config.log_level to off, error"),
            ({"snapshot_log_bytes": 1048575}, "to a size of 1Mi or more"),
            ({"history_bytes": "3MB"}, "to a size of 3Mi or more"),
            ({"history_bytes": "64mb"}, "to a size of 3Mi or more"),
            ({"history_bytes": ""}, "String length must be greater than or equal to 1"),
        )
    ),
    ({"extraEnv": [{"name": "LARDER_HEARTBEAT_MS", "value": "500"}]}, "three heartbeats", None),
    ({"podPatch": {"dnsPolicy": "None"}}, "Additional property dnsPolicy is not allowed", None),
    (
        {"podPatch": {"metadata": {"labels": {"app.kubernetes.io/name": "x"}}}},
        "podPatch.metadata.labels: Property name",
        None,
    ),
    *(
        ({"podPatch": {"spec": {"containers": [{"name": "larder", **node}]}}}, advice, None)
        for node, advice in (
            ({"resources": {"limits": {"memory": "1Gi"}}}, "set the value resources instead"),
            ({"env": [{"name": "LARDER_DATA_DIR", "value": "/x"}]}, "podPatch sets LARDER_DATA"),
        )
    ),
    ({"statefulSetPatch": {"spec": {"replicas": 0}}}, "set the value replicas instead", None),
    ({"statefulSetPatch": {"spec": {"ordinals": {"start": 1}}}}, "sets ordinals: remove", None),
    ({**SEEDS, "statefulSetPatch": {"spec": {"minReadySeconds": 1}}}, "has no effect", None),
    ({"metrics": {"prometheusRule": {"disabledAlerts": ["Lag"]}}}, '"LarderLag"', None),
    ({"metrics": {"prometheusRule": {"alertLabels": {"a/b": "c"}}}}, "Does not match", None),
    ({"metrics": {"prometheusRule": {"alertLabels": {"shard": "1"}}}}, "Property name", None),
    ({"config": {"data_dir": "/x"}}, "Additional property data_dir is not allowed", None),
    (
        {"podSecurity": {"runAsUser": 0}},
        "podSecurity.runAsUser: Must be greater than or equal to 1",
        None,
    ),
    ({"image": {"digest": "sha256:abc"}}, "image.digest: Does not match pattern", None),
    ({"antiAffinity": "maybe"}, "antiAffinity must be one of", None),
    ({"fullnameOverride": "a" * 53}, "has 53 characters", None),
    (
        {"fullnameOverride": "a" * 46, "backup": {"schedule": "@daily"}},
        "allows at most 45",
        None,
    ),
    *(
        ({"backup": {"schedule": wrong}}, "which is not a cron schedule", None)
        for wrong in (
            "0 25 * * *",
            "CRON_TZ=Europe/Berlin 0 3 * * *",
            "0 3 * *",
            "0 3 * * * *",
            "0 3 * * 7",
            "0 3 0 * *",
            "0 5-3 * * *",
            "*/0 3 * * *",
            "0 3 * * monday",
            "daily",
            "@never",
            "@every day",
        )
    ),
    ({"backup": {"timeZone": "(UTC)"}}, "backup.timeZone: Does not match pattern", None),
    ({"backup": {"podLabels": {"app.kubernetes.io/name": "x"}}}, 'podLabels: Property name', None),
    ({"backup": {"keep": 0}}, "backup.keep: Must be greater than or equal to 1", None),
    (
        {"fullnameOverride": "2larder"},
        "fullnameOverride: Does not match pattern",
        "cannot be a Service's",
    ),
    ({"image": {"repository": "example.com:5000/larder:0.3.0"}}, "set image.tag=0.3.0", None),
    ({"image": {"repository": "larder@sha256:" + "0" * 64}}, "move it to image.digest", None),
    ({"image": {"tag": "sha256:" + "0" * 64}}, "move it to image.digest", None),
    ({"image": {"registry": "https://example.com"}}, "has a scheme", None),
    ({"image": {"registry": "a.example", "repository": "b.example/larder"}}, "remove one", None),
    ({"resources": {"requests": {"memory": "1Gi"}}}, "1Gi, above its limit of 512Mi", None),
    (
        {"test": {"resources": {"requests": {"cpu": 1}, "limits": {"cpu": "900m"}}}},
        "test.resources.requests.cpu is 1, above its limit",
        None,
    ),
    ({"namespaceOverride": "Shop"}, "namespaceOverride: Does not match pattern", None),
    ({"commonLabels": {"app.kubernetes.io/name": "x"}}, "commonLabels: Property name", None),
    ({"persistence": {"enabled": False, "labels": {"a": "b"}}}, "no volume claims", None),
    ({"sidecars": [{"name": "larder", "image": "x"}]}, "name larder is taken", None),
    *(
        ({"sidecars": [{"name": "a", "image": "x", "ports": [port]}]}, "belongs to the node", None)
        for port in ({"name": "http", "containerPort": 80}, {"containerPort": 6379})
    ),
    ({"tls": {"existingSecret": "tls"}}, "set keys.existingSecret to a Secret with `token`", None),
    ({"tls": {"name": "cache"}}, "tls.name is for a certificate of your own", None),
    ({"tls": {"name": "cache"}, "keys": {"enabled": False}}, "or set keys.enabled=true", None),
    (
        {
            "metrics": {
                "podMonitor": {"enabled": True, "interval": "4m60s"},
                "prometheusRule": {"enabled": True},
            }
        },
        "set metrics.podMonitor.interval to less",
        None,
    ),
    ({"roles": {"admin": {"read": ["*"]}}}, "is built in", None),
    ({"roles": {"a": {"read": ["*"]}}, "keys": {"enabled": False}}, "remove roles, or set", None),
    ({"roles": {"a": {"write": ["Shop*"]}}}, "write KEYSPACE, KEYSPACE/PREFIX or *", None),
    ({"roles": {"a": {"tokens": ["a-token-in-plain-text"]}}}, "takes only hashes", None),
    ({"roles": {"a": {"serviceAccounts": ["cart"]}}}, "write NAMESPACE/NAME", None),
    ({"roles": dict.fromkeys("ab", {"certificates": ["c"]})}, "give each its own", None),
    ({"roles": {"a": {"generateToken": "true"}}}, "generateToken: Invalid type", None),
    ({"roles": {"a": {"generateToken": True, "existingSecret": "b"}}}, "remove one", None),
    ({"roles": {"a_b": {"generateToken": True}}}, 'cannot name a Secret "larder-role-a_b"', None),
    ({"roles": {"a": {"existingSecret": "larder-role-a"}}}, "Helm deletes a generated", None),
    ({"roles": {"a": {"existingSecret": "larder-keys"}}}, "has the token for all data", None),
    ({"terminationGracePeriodSeconds": 1}, "terminationGracePeriodSeconds: Must be greater", None),
]


@test
def every_schedule_of_kubernetes_is_accepted():
    for schedule in (
        "0 3 * * *",
        " 0  3 * * * ",
        "*/15 0-6/2 1,15 * ?",
        "08 09 1-31/10 JAN,mar-DEC Mon-Fri",
        "5/10 3 * 1-12 0-6",
        "@hourly",
        "@every 1h30m",
    ):
        template({"backup": {"schedule": schedule}})


@test
def settings_that_a_node_accepts_are_accepted():
    secret = {"secretKeyRef": {"name": "a", "key": "b"}}
    for config, env in (
        ({"heartbeat_ms": 166, "log_level": "WARN, larder::raft=debug"}, []),
        ({"election_timeout_min_ms": 300, "election_timeout_max_ms": 301}, []),
        ({"snapshot_log_bytes": "1049KB", "history_bytes": " 3.0 MiB"}, []),
        # Variables take precedence.
        (
            {"heartbeat_ms": 500},
            [
                {"name": "LARDER_ELECTION_TIMEOUT_MIN_MS", "value": "1500"},
                {"name": "LARDER_ELECTION_TIMEOUT_MAX_MS", "valueFrom": secret},
            ],
        ),
    ):
        template({"config": config, "extraEnv": env})
    # The chart has the nodes' defaults.
    source = (REPOSITORY / "src/config/settings.rs").read_text()
    theirs = r'default_value = "(\d+)"\)\]\n +pub ((?:heartbeat|election)\w+)'
    wanted = {key: value for value, key in re.findall(theirs, source)}
    found = re.findall(r'"(\w+_ms)" "(\d+)"', (CHART / "templates/_settings.tpl").read_text())
    report(rules.unlike("the default timeouts", dict(found), wanted))


@test
def impossible_values_are_refused():
    for values, schema, sentence in REFUSED:
        said = template(values, ok=False)
        if schema not in said:
            raise Failed(f"{values}: helm should say `{schema}`, and says\n{said}")
        if sentence:
            said = template(values, "--skip-schema-validation", ok=False)
            if sentence not in said:
                raise Failed(
                    f"{values} without the schema: "
                    f"the chart should say `{sentence}`, and says\n{said}"
                )
    for release, word in (
        ("2larder", "begins with a letter"),
        ("my.larder", "cannot be a Service's"),
    ):
        if word not in template({}, ok=False, release=release):
            raise Failed(f"the release name {release} should be refused with `{word}`")
    if "kubeVersion" not in template({}, "--kube-version", "1.26.0", ok=False):
        raise Failed("Kubernetes 1.26 should be refused by Chart.yaml's kubeVersion")
    # helm adds these values to a subchart, so they must be accepted.
    template({"global": {"registry": "x"}, "enabled": True})
    print(f"{len(REFUSED)} sets of values, each with the sentence that it should get")


# A null has a meaning for these: Kubernetes chooses the user, and a label of the user is removed.
MEANT = {
    ("podSecurity", "runAsUser"),
    ("podSecurity", "runAsGroup"),
    ("podSecurity", "fsGroup"),
    ("metrics", "dashboard", "labels", "grafana_dashboard"),
}


def paths(values, above=()):
    """Every value and every map in `values`, as tuples of keys."""
    for key, value in values.items():
        yield (*above, key)
        if isinstance(value, dict):
            yield from paths(value, (*above, key))


def by_name(text):
    """Rendered objects by kind and name."""
    return {f"{o['kind']} {o['metadata']['name']}": o for o in parsed(text)}


def without(values, path):
    """`values` without `path`."""
    if path[0] not in values:
        return values
    rest = {key: value for key, value in values.items() if key != path[0]}
    return rest | ({path[0]: without(values[path[0]], path[1:])} if path[1:] else {})


def nested(path, value):
    """Values that set only `path`."""
    for key in reversed(path):
        value = {key: value}
    return value


def null_or_removed(base, names):
    """For each depth of `names`: its paths, `base` with null for them, and `base` without them."""
    for depth in {len(path) for path in names}:
        chosen = [path for path in names if len(path) == depth]
        nulls = removed = base
        for path in chosen:
            nulls, removed = laid_over(nulls, nested(path, None)), without(removed, path)
        yield chosen, nulls, removed


@test
def a_null_means_the_default():
    """Helm removes a value that is null. Without a default, that would turn off keys, volumes or
    the NetworkPolicy. Helm does it differently for files, `--set`, and parent charts.
    """
    # Other values of the metrics matter only if they are enabled.
    metrics = {"metrics": {name: {"enabled": True} for name in defaults()["metrics"]}}
    full = read(HERE / "full.yaml")
    memory = {("resources", "limits", "memory")[:length] for length in (1, 2, 3)}
    # These have no default.
    memory |= {("keyspaces", "payments", "maxMemory")}
    kept, count = MEANT | memory, 0
    for base, names in (
        (metrics, set(paths(defaults())) - kept - set(paths(metrics))),
        (full, set(paths(full)) - kept),
    ):
        for chosen, nulls, removed in null_or_removed(base, names):
            count += len(chosen)
            parent = WORK / f"parent-{count}"
            shutil.copytree(CHART, parent / "charts/larder")
            (parent / "Chart.yaml").write_text("{apiVersion: v2, name: parent, version: 0.1.0}\n")
            (parent / "values.yaml").write_text(json.dumps({"larder": nulls}))
            keys = [[key.replace(".", r"\.") for key in path] for path in chosen]
            flags = ",".join(f"{'.'.join(path)}=null" for path in keys)
            wanted = by_name(template(removed))
            for way, text in {
                "a file": template(nulls),
                "--set": template(base, "--set", flags),
                "a parent chart": template({}, chart=parent),
            }.items():
                changed = differences(wanted, by_name(text))
                report(f"{flags} in {way} changes {path}" for path in changed)
    print(f"{count} values and maps, each in a file, in --set, and in a parent chart")


@test
def values_that_are_new_get_their_defaults():
    """`helm upgrade --reuse-values` uses the default values of the installed version."""
    old = WORK / "old"
    shutil.copytree(CHART, old)
    (old / "values.yaml").write_text(json.dumps({"resources": defaults()["resources"]}))
    if template({}, chart=old) != template({}):
        raise Failed("values that values.yaml lacks do not get their defaults")


@test
@pytest.mark.exhaustive
def each_null_means_the_default():
    """As above, but one value at a time, so that no null hides the effect of another."""
    wanted = template({})
    for path in set(paths(defaults())) - MEANT:
        try:
            found = template(nested(path, None))
        except Failed as said:
            if f"{path[-1]} is required" not in str(said):
                raise
        else:
            report([f"{'.'.join(path)}=null differs from the default"] if found != wanted else [])


def with_numbers(values):
    """`values` with a number in place of every text."""
    if isinstance(values, dict):
        return {key: with_numbers(value) for key, value in values.items()}
    if isinstance(values, list):
        return [with_numbers(value) for value in values]
    return 90000 if isinstance(values, str) else values


def texts(values, above=""):
    """The path of every text in `values`, as helm writes it."""
    for key, value in values.items() if isinstance(values, dict) else enumerate(values):
        if isinstance(value, dict | list):
            yield from texts(value, f"{above}{key}.")
        elif isinstance(value, str):
            yield f"{above}{key}"


@test
def numbers_in_place_of_text_are_refused():
    """YAML reads `value: 90000` as a number, and Kubernetes refuses that. The chart does not
    convert it, because the result could differ from what was written: 0700 would become 448.
    """
    for name in ("full.yaml", "full-daemonset.yaml"):
        full = read(HERE / name)
        # Whole objects, which only Kubernetes knows.
        full.pop("extraObjects", None)
        said = template(with_numbers(full), ok=False)
        refusal = "Invalid type|must be one of|Must be less than"
        wrong = set(re.findall(rf"^- (\S+?):? (?:{refusal})", said, re.M))
        # Kubernetes reads quantities from numbers, too.
        expected = [path for path in texts(full) if "resources." not in path]
        report(f"{name}: {path} may be a number" for path in expected if path not in wrong)


@test
def names_that_yaml_could_misread_stay_text():
    """Templates quote text from outside: a namespace may be called 123, and a release `no`."""
    values = {
        "nameOverride": "yes",
        "fullnameOverride": "on",
        "priorityClassName": "1",
        "persistence": {"storageClass": "2", "size": "3"},
        "keys": {"existingSecret": "4"},
        "serviceAccount": {"name": "5"},
        "topologySpread": {"topologyKey": "off"},
        "image": {"pullSecrets": [{"name": "6"}]},
        "service": {"type": "LoadBalancer", "loadBalancerClass": "7", "loadBalancerIP": "8"},
        "podLabels": {"a": "9"},
        "nodeSelector": {"b": "null"},
        "metrics": {name: {"enabled": True} for name in defaults()["metrics"]},
    }
    made = render(values, template(values, "--namespace", "123", release="no"), "no", "123")
    report(f"{check.__name__}: {problem}" for check, _ in rules.RULES for problem in check(made))
    report(invalid(made.objects, KUBERNETES[-1]))


@test
def the_schema_knows_every_value_and_no_other():
    schema = json.loads((CHART / "values.schema.json").read_text())

    def compare(values, part, path):
        known = part.get("properties", {})
        if part.get("additionalProperties") is False and part["type"] == "object":
            extra = {"global", "enabled"} if not path else set()
            for key in values.keys() ^ (known.keys() - extra):
                # The keys of config are optional. A check below compares them with the binary's.
                if path != "config":
                    yield f"{path}.{key} is in values.yaml or in the schema, and not in both"
        for key, value in values.items():
            if isinstance(value, dict) and key in known:
                yield from compare(value, known[key], f"{path}.{key}".lstrip("."))

    report(compare(defaults(), schema, ""))
    if not list(compare({**defaults(), "new": 1}, schema, "")):
        raise Failed("a value that the schema lacks is not found")
    declared = (REPOSITORY / "src/config/settings.rs").read_text()
    keys = set(re.findall(r"^    pub (\w+): ", declared, re.M))
    wanted = set(schema["properties"]["config"]["properties"])
    report(f"config.{key} is not a key of larder's configuration file" for key in wanted - keys)
    comment = next(
        text
        for path, _, text in values_table.documented((CHART / "values.yaml").read_text())
        if path == "config"
    )
    report(f"the comment on config does not name {key}" for key in wanted if key not in comment)


@test
def the_binary_reads_what_the_chart_sets():
    """Every variable and command in the chart exists in the binary, which would ignore a misspelt
    variable.
    """
    folders = [REPOSITORY / name for name in ("src/cmd", "src/config", "crates/cli/src/cmd")]
    source = "".join(path.read_text() for folder in folders for path in folder.rglob("*.rs"))
    known = set(re.findall(r'"(LARDER_[A-Z_]+)"', source))
    # The settings of a node are fields, and their variables have the same names.
    settings = (REPOSITORY / "src/config/settings.rs").read_text()
    known |= {f"LARDER_{name.upper()}" for name in re.findall(r"^    pub (\w+):", settings, re.M)}
    variables, commands = set(), set()
    for name in ("default", "ephemeral", "limited", "init", "norbac", "backup", "shards", "spread"):
        made = of(name)
        for _, _, pod in rules.pods(made.objects):
            for _, container in rules.containers(pod):
                variables |= {entry["name"] for entry in container.get("env", [])}
                commands.add(container["args"][0])
        commands.add(made.node["lifecycle"]["preStop"]["exec"]["command"][1])
        variables |= set(made.get("ConfigMap", f"{made.fullname}-connection")["data"])
    report(f"no command of larder reads {name}" for name in sorted(variables - known))
    variants = {
        re.sub(r"(?<!^)(?=[A-Z])", "-", word).lower()
        for word in re.findall(r"^    (\w+)(?:\(.*\))?,$", source, re.M)
    }
    report(f"larder has no command {name}" for name in sorted(commands - variants))
    print(f"{len(variables)} variables, commands {', '.join(sorted(commands))}")


@test
def the_readme_has_the_table_of_values():
    text, readme = (CHART / "values.yaml").read_text(), (CHART / "README.md").read_text()
    made = values_table.documented(text)
    if values_table.with_table(readme, values_table.table(made)) != readme:
        raise Failed(
            "the table in charts/larder/README.md is outdated: "
            "run tests/deploy/chart/values_table.py --write"
        )
    if read(CHART / "defaults.yaml") != defaults():
        raise Failed(
            "charts/larder/defaults.yaml is outdated: "
            "run tests/deploy/chart/values_table.py --write"
        )
    # The table's parser and helm must read the same defaults.
    for path, default, _ in made:
        value = defaults()
        for key in path.split("."):
            value = value[key]
        if yaml.safe_load(default) != value:
            raise Failed(f"{path} is {value!r} to helm, and {default} in the table")

    def leaves(values, path):
        for key, value in values.items():
            here = f"{path}.{key}".lstrip(".")
            group = isinstance(value, dict) and value and here != "metrics.dashboard.labels"
            yield from leaves(value, here) if group else [here]

    report(
        f"{path} is not in the table"
        for path in set(leaves(defaults(), "")) - {path for path, _, _ in made}
    )
    # Outdated tables and undocumented values are found.
    other = values_table.documented(text.replace("\nreplicas: 3\n", "\nreplicas: 4\n"))
    if values_table.with_table(readme, values_table.table(other)) == readme:
        raise Failed("another default for replicas is not found in the README")
    try:
        values_table.documented(text + "\nundocumented: 1\n")
        raise Failed("a value without a comment is not found")
    except values_table.Unreadable:
        pass


def notes(values, *arguments):
    """Renders NOTES.txt as a manifest, because only `helm install` prints it, and that needs a
    cluster.
    """
    chart = WORK / "notes"
    if not chart.exists():
        shutil.copytree(CHART, chart)
        text = (chart / "templates/NOTES.txt").read_text()
        (chart / "templates/NOTES.txt").unlink()
        (chart / "templates/_notes.tpl").write_text(
            '{{- define "notes" -}}\n' + text + "{{- end -}}\n"
        )
        (chart / "templates/notes.yaml").write_text('notes: {{ include "notes" . | toJson }}\n')
    only = ["--show-only", "templates/notes.yaml"]
    return yaml.safe_load(template(values, *only, *arguments, chart=chart))["notes"]


@test
def the_notes_say_what_to_type_and_what_it_means():
    always = [
        "helm test larder -n cache",
        "kubectl -n cache",
        "larder.cache.svc.cluster.local:7400",
        "http://127.0.0.1:7402/",
    ]
    table = [
        (
            {},
            [
                *always,
                "3 nodes, 3 voting. The cluster survives the loss of 1.",
                "scale statefulset larder",
                "delete pvc",
                "get secret larder-keys -o go-template='{{.data.token | base64decode}}'",
                "NOTE: tls.plaintext=clients",
            ],
            ["NOTE: k", "NOTE: p", "shard"],
        ),
        (
            NO_RBAC,
            ["NOTE: rbac.create=false", "larder member retire", "a second cluster"],
            [],
        ),
        (
            SEEDS,
            [
                "NOTE: mode daemonset",
                "privileged",
                "chown",
                "65532",
                "n1, n2, n3 bootstrap the cluster",
                "7401",
            ],
            ["rbac.create", "statefulset", "delete pvc"],
        ),
        (bases()["init"], ["init container with uid 0"], ["chown"]),
        (
            {"persistence": {"enabled": False}},
            ["NOTE: persistence.enabled=false", "larder recover", "onMajorityLost=wait"],
            ["pvc"],
        ),
        (
            {"persistence": {"enabled": False}, "ephemeral": {"onMajorityLost": "recover"}},
            ["lone survivor", "onMajorityLost=recover"],
            [],
        ),
        ({"replicas": 1}, ["1 node, 1 voting. The cluster survives the loss of 0."], ["NOTE: 1"]),
        ({"tls": {"plaintext": "all"}}, ["NOTE: tls.plaintext=all"], []),
        (
            {"tls": {"plaintext": "none"}},
            ["the Secret larder-keys, and its ca.crt", "export LARDER_TOKEN"],
            ["NOTE"],
        ),
        (
            read(EXAMPLES / "production.yaml") | read(EXAMPLES / "production-shards.yaml"),
            ["service account shop/checkout has the role checkout", "port-forward larder-0 7400"],
            [],
        ),
        (bases()["open"], ["NOTE: keys.enabled=false"], ["token"]),
        ({"replicas": 4}, ["NOTE: 4 replicas survive the loss of no more voters than 3 do"], []),
        ({"replicas": 0}, ["stopped"], ["helm test"]),
        ({"service": {"type": "NodePort"}}, ["outside"], ["port-forward service"]),
        (bases()["backup"], ["create job --from=cronjob/larder-backup"], []),
        (
            bases()["shards"],
            [
                *always,
                "larder-shard1: 5 nodes, 5 voting. Shard 1 survives the loss of 2.",
                "larder keyspace move",
                "delete pvc -l 'app.kubernetes.io/instance=larder,app.kubernetes.io/component in "
                "(node,node-shard1,node-shard2)'",
            ],
            ["scale statefulset", "larder upgrade finish"],
        ),
        (bases()["full-shards"], ["volumes of shards other than 0 remain", "delete pvc"], []),
        ({"shards": 3, "activeShards": 2}, ["shards from 2 on are drained", "set shards=2"], []),
        ({"shards": 2, **NO_RBAC}, ["cannot tell which shards have data"], []),
        (bases()["domain"], ["larder.cache.svc.example.internal:7400"], ["cluster.local"]),
    ]
    for values, has, lacks in table:
        said = notes(values)
        report(
            f"the notes for {values} do not say `{word}`:\n{said}"
            for word in has
            if word not in said
        )
        report(f"the notes for {values} say `{word}`:\n{said}" for word in lacks if word in said)
    for name, values in matrix().items():
        if not is_sampled(name):
            continue
        said = notes(values)
        if "<no value>" in said or "%!" in said or "\n\n\n" in said:
            raise Failed(f"the notes for {name}:\n{said}")


@test
def alerts_fire_when_they_should():
    if not shutil.which("promtool"):
        pytest.skip("promtool is missing")
    values = {
        "metrics": {"prometheusRule": {"enabled": True}},
        # The alert for backups waits for longer than one may take.
        "backup": {"schedule": "0 3 * * *", "deadlineSeconds": 1200},
    }
    groups = render(values, template(values)).get("PrometheusRule", RELEASE)["spec"]["groups"]
    report(filter(None, [alerts.wrong(groups, WORK)]))
    sharded = by_name(template(values | {"shards": 2}))["PrometheusRule larder"]["spec"]["groups"]
    report(filter(None, [alerts.wrong(sharded, WORK, alerts.SHARD_CASES, alerts.TWO_SHARDS)]))
    cases = [*alerts.CASES.values(), *alerts.SHARD_CASES.values()]
    caused = {alert.split()[0] for _, fired in cases for alert in fired}
    known = {rule["alert"] for group in groups + sharded for rule in group["rules"]}
    report(f"no case in alerts.py causes {alert}" for alert in known - caused)
    # An alert that is always silent is found.
    broken = copy.deepcopy(groups)
    broken[0]["rules"][0]["expr"] = 'sum(larder_raft_role{role="leader"}) < 1'
    silent = "no pod exists"
    if silent not in alerts.wrong(broken, WORK, {silent: alerts.CASES[silent]}):
        raise Failed("a silent alert is not found")
    print(f"{len(known)} alerts, {len(cases)} cases")


@test
def cluster_local_is_written_once():
    """Templates use the value of the cluster's domain. Only values.yaml has the default."""
    lines = [
        line
        for path in (CHART / "templates").rglob("*.*")
        for line in path.read_text().splitlines()
        if "cluster.local" in line
    ]
    report(f"a template writes cluster.local: {line}" for line in lines)
    if (
        sum("cluster.local" in line for line in (CHART / "values.yaml").read_text().splitlines())
        != 1
    ):
        raise Failed("values.yaml should say cluster.local once")


@test
def a_port_with_tls_and_plain_text_is_declared_as_tcp():
    """A mesh would parse the TLS of other shards, of backups and of `helm test` as HTTP/2."""
    for plaintext in ("all", "clients", "none"):
        values = {"shards": 2, "redis": {"cluster": True}, "tls": {"plaintext": plaintext}}
        report(f"{plaintext}: {found}" for found in rules.keys(render(values, template(values))))


@test
def the_service_can_prefer_the_zone_of_the_client():
    """Not by default, because older releases of Kubernetes lack the field."""
    near = {"service": {"trafficDistribution": "PreferClose"}}
    for values, expected in (({}, []), (near, ["PreferClose"])):
        found = re.findall(r"trafficDistribution: (\w+)", template(values))
        if found != expected:
            raise Failed(f"{values}: {found}, expected {expected}")


@test
def no_feature_needs_a_null():
    """kustomize, and parent charts in some versions of Helm, drop a null without a word."""
    base = {**BASES["backup"], "metrics": {"dashboard": {"enabled": True}}}
    nulls = base
    for path in MEANT:
        nulls = laid_over(nulls, nested(path, None))
    switches = {
        "podSecurity": {"clusterAssignsIds": True},
        "metrics": {"dashboard": {"defaultLabel": False}},
    }
    switches = laid_over(base, switches)
    report(f"the switches and the nulls differ in {path}" for path in changed_by(nulls, switches))
    ids = re.findall("runAsUser|runAsGroup|fsGroup|grafana_dashboard", template(switches))
    report(f"{name} is still set" for name in ids)
    if "<no value>" in notes(laid_over(SEEDS, switches)):
        raise Failed("the notes name a user id that is not set")


def pods_of(values):
    """The pods of the nodes, of backups and of `helm test`."""
    objects = parsed(template(laid_over(BASES["backup"], values)))
    return [pod for _, _, pod in rules.pods(objects)]


@test
def conventions_of_other_charts_for_images():
    digest = "sha256:" + "0" * 64
    for mirror, image, wanted in (
        ("m.example", {}, "m.example/larder:1"),
        ("m.example/hub/", {"registry": "a.example"}, "m.example/hub/larder:1"),
        (None, {"registry": "a.example", "repository": "shop/larder"}, "a.example/shop/larder:1"),
        # Releases that are installed with these values keep their image.
        ("m.example", {"repository": "a:5000/larder"}, "a:5000/larder:1"),
        (None, {"repository": "larder:1", "digest": digest}, f"larder:1@{digest}"),
    ):
        values = {
            "global": {"imageRegistry": mirror, "imagePullSecrets": ["a", {"name": "b"}]},
            "image": {"tag": "1", "pullSecrets": ["b", {"name": "c"}], **image},
        }
        for pod in pods_of(values):
            report(rules.unlike("the image", pod["containers"][0]["image"], wanted))
            secrets = [{"name": name} for name in "abc"]
            report(rules.unlike("the pull secrets", pod.get("imagePullSecrets"), secrets))
    ignored = {"imageRegistry": "m.example", "storageClass": "fast"}
    said = notes({"global": ignored, "image": {"repository": "a.example/larder"}})
    report(rules.unlike("the notes on global values", said.count("does not apply"), 2))


@test
def conventions_of_other_charts_for_volumes_and_resources():
    none = {"storageClass": "-"}
    text = template({"persistence": none, "backup": {"schedule": "@daily", **none}})
    report(rules.unlike("the classes", re.findall("storageClassName: (.*)", text), ['""'] * 2))
    small = {"resources": {"limits": {"memory": "16Mi", "cpu": 0.005}}}
    values = {
        "resources": {"limits": {"memory": "0.25Gi", "cpu": "50m"}},
        "backup": small,
        "test": small,
        "daemonset": {"initDir": small},
    }
    for pod in pods_of(laid_over(BASES["init"], values)):
        for _, container in rules.containers(pod):
            found = container["resources"]
            report(rules.unlike(container["name"], found["requests"], found["limits"]))


def everything():
    """Values that render every kind of object."""
    metrics = {name: {"enabled": True} for name in defaults()["metrics"]}
    return {**BASES["backup"], "shards": 2, "metrics": metrics}


@test
def labels_and_annotations_reach_all_objects():
    common = {"commonLabels": {"team": "1"}, "commonAnnotations": {"owner": "2"}}
    for base in (everything(), SEEDS):
        objects = parsed(template(base | common))
        report(invalid(objects, KUBERNETES[-1]))
        for o in objects:
            found = [o["metadata"]["labels"].get("team"), o["metadata"]["annotations"].get("owner")]
            report(rules.unlike(f"{o['kind']} {o['metadata']['name']}", found, ["1", "2"]))
        for name, labels, _ in rules.pod_templates(objects):
            report(rules.unlike(f"the label of the pods of {name}", labels.get("team"), "1"))
    report(differences(read(HERE / "frozen.yaml")["statefulset"], frozen(workload(common))))
    labels, annotations = {"team": "3"}, {"owner": "4"}
    own = {
        "persistence": {"labels": labels, "annotations": annotations},
        "backup": {"claimLabels": labels, "claimAnnotations": annotations},
        "service": {"labels": labels, "annotations": annotations},
        "test": {"podLabels": labels, "podAnnotations": annotations},
    }
    made = by_name(template(laid_over(everything() | common, own)))
    for o in (
        made["StatefulSet larder-shard1"]["spec"]["volumeClaimTemplates"][0],
        made["PersistentVolumeClaim larder-backups"],
        made["Service larder"],
        made["Pod larder-check"],
    ):
        found = [o["metadata"]["labels"].get("team"), o["metadata"]["annotations"].get("owner")]
        report(rules.unlike(f"the own values of {o['metadata']['name']}", found, ["3", "4"]))


@test
def namespace_override_moves_everything():
    for base in (everything(), SEEDS):
        moved = base | {"namespaceOverride": "shop"}
        if template(moved) != template(base, "--namespace", "shop"):
            raise Failed(f"{base}: namespaceOverride and --namespace give different objects")
        # The release itself stays in its namespace.
        found = set(re.findall(r"(helm|kubectl) .*?-n (\w+)", notes(moved)))
        wanted = [("helm", NAMESPACE), ("kubectl", "shop")]
        report(rules.unlike("the namespaces in the notes", sorted(found), wanted))


@test
def sidecars_and_init_containers():
    own = {"runAsUser": 1337}
    values = {
        "sidecars": [{"name": "a", "image": "a"}, {"name": "b", "image": "b"}],
        "initContainers": [{"name": "c", "image": "c", "securityContext": own}],
    }
    for base, first in (({}, []), (BASES["init"], ["init-dir"])):
        made = workload(base | values)
        report(invalid([made], KUBERNETES[-1]))
        found = [container for _, container in rules.containers(made["spec"]["template"]["spec"])]
        names = [container["name"] for container in found]
        report(rules.unlike("the containers", names, ["larder", "a", "b", *first, "c"]))
        security = [container["securityContext"] for container in found]
        report(rules.unlike("a sidecar's securityContext", security[1], security[0]))
        report(rules.unlike("a container's own securityContext", security[-1], own))


STORE = {"path": "bucket/larder", "config": {"type": "s3"}, "existingSecret": "store"}
STANDBY = {
    "replicas": 0,
    "keys": {"existingSecret": "larder-keys"},
    "readReplicas": {"count": 3, "domain": "us.example", "voters": "larder-{name}.eu.example:7401"},
}


def of_kind(objects: list[dict], kind: str) -> list[dict]:
    return [each for each in objects if each["kind"] == kind]


@test
def jobs_reach_an_object_store_and_keep_its_credentials_apart():
    """tests/deploy/store runs their commands."""
    backup = {"schedule": "@daily", "objectStore": STORE, "affinity": {"podAffinity": {}}}
    backup["podPatch"] = {"spec": {"runtimeClassName": "gvisor"}}
    values = {"backup": backup, "restore": {"enabled": True, "path": "bucket/lost"}}
    made = render(values, template(values))
    report(invalid(made.objects, KUBERNETES[0]))
    report(rules.unlike("the claims", of_kind(made.objects, "PersistentVolumeClaim"), []))
    (job,) = of_kind(made.objects, "Job")
    for pod in rules.backup_pod(made.objects), job["spec"]["template"]["spec"]:
        found = [pod[name] for name in ("serviceAccountName", "affinity", "runtimeClassName")]
        report(rules.unlike("the pod", found, ["larder-backup", backup["affinity"], "gvisor"]))
        for _, container in rules.containers(pod):
            secured = container["securityContext"], made.node["securityContext"]
            report(rules.unlike(f"the security context of {container['name']}", *secured))
            has_keys = "keys" in [mount["name"] for mount in container["volumeMounts"]]
            if has_keys == ("secretRef" in container["envFrom"][0]):
                raise Failed(f"{container['name']} has both kinds of credentials, or none")
    (upgraded,) = of_kind(parsed(template(values | {"image": {"tag": "next"}})), "Job")
    if upgraded["metadata"]["name"] == job["metadata"]["name"]:
        raise Failed("an upgrade would change the pod of a Job, which Kubernetes refuses")


@test
def a_restore_that_has_skipped_keys_is_not_retried():
    """The retry would find the cluster restored, and complete the Job."""
    for values in [
        {"restore": {"enabled": True}},
        {"restore": {"enabled": True, "path": "bucket/lost"}, "backup": {"objectStore": STORE}},
    ]:
        (job,) = of_kind(parsed(template(values)), "Job")
        for version in KUBERNETES:
            report(invalid([job], version))
        pod = job["spec"]["template"]["spec"]
        (name,) = [each["name"] for each in pod["containers"] if each["args"][0] == "restore"]
        codes = {"containerName": name, "operator": "In", "values": [3]}
        wanted = {"rules": [{"action": "FailJob", "onExitCodes": codes, "onPodConditions": []}]}
        report(rules.unlike("the failure policy", job["spec"].get("podFailurePolicy"), wanted))
        report(rules.unlike("the restart policy that it needs", pod["restartPolicy"], "Never"))


def folders(objects: list[dict], kind: str) -> set[str]:
    """The folders in the object store that the one Job or CronJob names."""
    (made,) = of_kind(objects, kind)
    return set(re.findall(r'"store:([^"]*)"', json.dumps(made)))


@test
def a_release_with_the_values_of_another_prunes_none_of_its_backups():
    values = {"backup": {"schedule": "@daily", "objectStore": STORE}}
    for same in "", "bucket/larder", "/bucket//larder/":
        said = template(values | {"restore": {"enabled": True, "path": same}}, ok=False)
        if "a folder of its own" not in said:
            raise Failed(f"the refusal of restore.path={same} is: {said}")
    restore = {"restore": {"enabled": True, "path": "bucket/lost"}}
    if "needs an object store" not in template(restore, ok=False):
        raise Failed("restore.path has no effect without an object store")
    restored = parsed(template(values | restore))
    report(rules.unlike("what the restore reads", folders(restored, "Job"), {"bucket/lost"}))
    report(rules.unlike("what it prunes", folders(restored, "CronJob"), {"bucket/larder"}))
    found = folders(parsed(template(values | STANDBY)), "CronJob")
    report(rules.unlike("what a standby prunes", found, {"bucket/larder/us.example"}))


@test
def alerts_cover_read_replicas_and_a_promoted_standby():
    metrics = {"metrics": {kind: {"enabled": True} for kind in ("podMonitor", "prometheusRule")}}
    promoted = laid_over(STANDBY, {"readReplicas": {"promoted": True}})
    for values, cases, healthy in [
        ({"readReplicas": {"count": 3}}, alerts.REPLICA_CASES, alerts.HEALTHY | alerts.REPLICAS_UP),
        (STANDBY, alerts.REPLICA_CASES, alerts.REPLICAS_UP),
        (promoted, alerts.PROMOTED_CASES, alerts.replicas(alerts.HEALTHY)),
    ]:
        objects = parsed(template(values | metrics))
        (rule,) = of_kind(objects, "PrometheusRule")
        report(filter(None, [alerts.wrong(rule["spec"]["groups"], WORK, cases, healthy)]))
        monitors = [it["spec"]["selector"]["matchLabels"] for it in of_kind(objects, "PodMonitor")]
        for each in of_kind(objects, "StatefulSet"):
            labels = each["spec"]["template"]["metadata"]["labels"].items()
            count = sum(monitor.items() <= labels for monitor in monitors)
            report(rules.unlike(f"the PodMonitors of {each['metadata']['name']}", count, 1))


@test
def read_replicas_match_nothing_of_the_voters():
    for shards in 1, 2:
        values = {"shards": shards, "nodeSelector": {"zone": "a"}}
        before = parsed(template(values))
        own = {"count": 2, "nodeSelector": {"zone": "b"}}
        after = parsed(template(values | {"readReplicas": own}))
        report(invalid(after, KUBERNETES[0]))
        changed = {each["kind"] for each in before if each not in after}
        report(rules.unlike("what read replicas change", changed, {"NetworkPolicy"}))
        added = [each for each in of_kind(after, "StatefulSet") if each not in before]
        report(rules.unlike("their StatefulSets", len(added), shards))
        for pod in (each["spec"]["template"] for each in added):
            report(rules.unlike("their placement", pod["spec"]["nodeSelector"], {"zone": "b"}))
            selecting = []
            for each in after:
                selector = each.get("spec", {}).get("selector")
                wanted = selector.get("matchLabels", selector) if selector else None
                if wanted and wanted.items() <= pod["metadata"]["labels"].items():
                    selecting.append((each["kind"], each in before))
            wanted = [("Service", False), ("Service", False), ("StatefulSet", False)]
            report(rules.unlike("what selects them", sorted(selecting), wanted))


@test
def a_standby_admits_its_voters_and_can_be_promoted():
    peers = [{"ipBlock": {"cidr": "192.0.2.0/24"}}]
    for promoted in False, True:
        values = {"readReplicas": {"promoted": promoted}, "networkPolicy": {"peers": peers}}
        objects = parsed(template(laid_over(STANDBY, values)))
        report(invalid(objects, KUBERNETES[0]))
        (running,) = [each for each in of_kind(objects, "StatefulSet") if each["spec"]["replicas"]]
        env = running["spec"]["template"]["spec"]["containers"][0]["env"]
        is_replica = "LARDER_READ_REPLICA" in [entry["name"] for entry in env]
        report(rules.unlike("whether its pods are read replicas", is_replica, not promoted))
        (service,) = [it for it in of_kind(objects, "Service") if it["metadata"]["name"] == RELEASE]
        selectors = service["spec"]["selector"], running["spec"]["selector"]["matchLabels"]
        report(rules.unlike("the selector of the client Service", *selectors))
        report(rules.unlike("the pods of `helm test`", len(of_kind(objects, "Pod")), int(promoted)))
        for policy in of_kind(objects, "NetworkPolicy"):
            report(rules.unlike("the peers", policy["spec"]["ingress"][0]["from"][-1:], peers))
    for wrong in {"replicas": 3}, {"shards": 2}, {"keys": {"existingSecret": ""}}:
        if "standby" not in template(STANDBY | wrong, ok=False):
            raise Failed(f"the refusal of {wrong} does not say what a standby needs")


@test
def literal_objects_keep_their_templates():
    data = {"rule": "{{ $labels.pod }}", "secret": "{{ .token }}"}
    given = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "own"}, "data": data}
    if given not in parsed(template({"literalObjects": [given]})):
        raise Failed("the object has changed")


@test
def a_patch_changes_only_what_it_names():
    mount = {"name": "data", "mountPath": "/more", "subPath": "more"}
    variable, other = {"name": "A", "value": "1"}, {"name": "other", "image": "other"}
    node = {
        "name": "larder",
        "args": ["serve", "--retire-after-ms", "1000"],
        "env": [variable],
        "readinessProbe": {"successThreshold": 2},
        "volumeMounts": [mount, {"mountPath": "/etc/larder/scale", "readOnly": False}],
    }
    spec = {"runtimeClassName": "a", "containers": [other, node]}
    spec["securityContext"] = {"supplementalGroups": [1000680000]}
    pod_patch = {"podPatch": {"metadata": {"labels": {"a": "1"}}, "spec": spec}}
    claim = {"metadata": {"name": "data"}, "spec": {"volumeMode": "Filesystem"}}
    own = {"minReadySeconds": 30, "volumeClaimTemplates": [claim]}
    set_patch = {"statefulSetPatch": {"metadata": {"annotations": {"b": "2"}}, "spec": own}}
    for base, patches in (everything(), pod_patch | set_patch), (SEEDS, pod_patch):
        wanted = copy.deepcopy(by_name(template(base)))
        for made in wanted.values():
            if made["kind"] == "StatefulSet":
                made["metadata"].setdefault("annotations", {})["b"] = "2"
                made["spec"]["minReadySeconds"] = 30
                made["spec"]["volumeClaimTemplates"][0]["spec"]["volumeMode"] = "Filesystem"
            if made["kind"] in ("StatefulSet", "DaemonSet"):
                made["spec"]["template"]["metadata"]["labels"]["a"] = "1"
                pod = made["spec"]["template"]["spec"]
                pod["runtimeClassName"] = "a"
                pod["securityContext"]["supplementalGroups"] = [1000680000]
                (container,) = pod["containers"]
                container["args"] = node["args"]
                container["env"].append(variable)
                container["readinessProbe"]["successThreshold"] = 2
                container["volumeMounts"][2]["readOnly"] = False
                container["volumeMounts"].append(mount)
                pod["containers"].append(other)
        found = by_name(template(base | patches))
        report(f"the patches give another {path}" for path in differences(wanted, found))
        report(invalid(found.values(), KUBERNETES[-1]))
    (example,) = re.findall(r"```yaml\n(podPatch:.*?)```", (CHART / "README.md").read_text(), re.S)
    report(invalid([workload(yaml.safe_load(example))], KUBERNETES[0]))


@test
def certificates_and_tokens_come_from_separate_secrets():
    values = read(EXAMPLES / "cert-manager.yaml") | everything()
    made = render(values, template(values))
    report(f"{check.__name__}: {problem}" for check, _ in rules.RULES for problem in check(made))
    report(invalid(made.objects, KUBERNETES[-1]))
    tls, spec = values["tls"], made.get("Certificate", "larder-tls")["spec"]
    report(rules.unlike("the certificate's Secret", spec["secretName"], tls["existingSecret"]))
    report(rules.unlike("the certificate's first name", spec["dnsNames"][0], tls["name"]))
    for name in by_name(template({"shards": 4})):
        host = f"*.{name.removeprefix('Service ')}.larder.svc.cluster.local"
        if name.endswith("-headless") and host not in spec["dnsNames"]:
            raise Failed(f"the certificate lacks {host}")
    if not {"server auth", "client auth"} <= set(spec["usages"]):
        raise Failed("the nodes need their certificate for both ends of a connection")


def alert_groups(metrics):
    values = laid_over(everything(), {"metrics": metrics})
    return by_name(template(values))["PrometheusRule larder"]["spec"]["groups"]


@test
def alerts_follow_the_scrape_interval():
    if not shutil.which("promtool"):
        pytest.skip("promtool is missing")
    groups = alert_groups({"podMonitor": {"interval": "4m"}})
    found = alerts.wrong(groups, WORK, alerts.RARE_SCRAPE_CASES, alerts.TWO_SHARDS, "4m", "30s")
    report(filter(None, [found]))


@test
def alerts_take_labels_and_can_be_left_out():
    groups = alert_groups({})
    names = sorted({rule["alert"] for group in groups for rule in group["rules"]})
    labels = {"team": "1", "severity": "info"}
    for disabled in names[::2], names:
        own = {"alertLabels": labels, "disabledAlerts": disabled}
        found = alert_groups({"prometheusRule": own})
        for before, after in zip(groups, found, strict=True):
            kept = [rule for rule in before["rules"] if rule["alert"] not in disabled]
            wanted = [rule | {"labels": rule["labels"] | labels} for rule in kept]
            report(rules.unlike(f"the alerts of {before['name']}", after["rules"], wanted))


@test
def each_alert_links_to_its_runbook():
    page = "https://example.com/runbook.md"
    links = {
        rule["alert"]: rule["annotations"].get("runbook_url")
        for group in alert_groups({"prometheusRule": {"runbookUrl": page}})
        for rule in group["rules"]
    }
    manual = (REPOSITORY / "docs/runbook.md").read_text()
    sections = {name: f"{page}#{name.lower()}" for name in re.findall(r"## (Larder\w+)", manual)}
    report(f"{name} lacks its link or its section" for name in differences(links, sections))


@test
def roles_become_the_access_file():
    cart = {"write": ["shop", 'default/"<\u00e4'], "tokens": ["sha256:" + "0" * 64]}
    roles = {"shop.cart": cart, "anonymous": {"read": ["*"]}}
    values = {**NO_RBAC, "roles": roles | {"job": {"serviceAccounts": ["shop/job"]}, "old": None}}
    made = render(values, template(values))
    path = Path(rules.environment(made.objects, "LARDER_ACCESS_FILE")["value"])
    report(rules.unlike("the file's directory", str(path.parent), "/etc/larder/config"))
    found = rules.tomllib.loads(made.get("ConfigMap", "larder-config")["data"][path.name])
    wanted = {"roles": roles | {"job": {"service_accounts": ["shop/job"]}}}
    report(rules.unlike("the access file", found, wanted))
    if not made.pod["automountServiceAccountToken"]:
        raise Failed("without a token, the nodes cannot verify service accounts")
    changed = sorted(changed_by({"roles": {"shop.cart": cart}}, {"roles": roles}))
    report(rules.unlike("what changes", changed, ["ConfigMap larder-config.data.roles.toml"]))


def with_secrets(values, secrets, namespace=NAMESPACE, ok=True):
    """Renders as `helm install` and `helm upgrade` do, on a cluster with these Secrets."""
    with api_server.serving(WORK, namespace, secrets) as flags:
        return template(values, *flags, ok=ok, fresh=True)


def roles_in(text):
    data = by_name(text)["ConfigMap larder-config"]["data"]
    return rules.tomllib.loads(data["roles.toml"])["roles"]


def hash_of(token):
    return "sha256:" + hashlib.sha256(token.encode()).hexdigest()


def generated_token(text, role="checkout"):
    return base64.b64decode(by_name(text)[f"Secret larder-role-{role}"]["data"]["token"]).decode()


@test
def a_role_gets_a_generated_token():
    values = read(EXAMPLES / "roles.yaml")
    text = with_secrets(values, [])
    made, token = render(values, text), generated_token(text)
    report([*invalid(made.objects, KUBERNETES[-1]), *lint(text)])
    report(f"{check.__name__}: {problem}" for check, _ in rules.RULES for problem in check(made))
    if not re.fullmatch(r"[A-Za-z0-9]{43}", token):
        raise Failed(f"the token {token!r} does not have 256 bits")
    wanted = {"checkout": {"write": ["payments"], "tokens": [hash_of(token)]}}
    report(rules.unlike("the access file", roles_in(text), wanted))
    # Nothing else differs from a role with a hash: neither the pods nor larder.toml.
    plain = by_name(template(values | {"roles": wanted}))
    changed = list(differences(plain, by_name(text)))
    report(rules.unlike("what the token adds", changed, ["Secret larder-role-checkout"]))
    if generated_token(with_secrets(values, [])) == token:
        raise Failed("two installations have the same token")
    earlier = hash_of("an-earlier-token")
    roles = {"checkout": {"tokens": [earlier]}, "cart": {"generateToken": True}}
    text = with_secrets(laid_over(values, {"roles": roles, "shards": 2}), [])
    found = {name: role["tokens"] for name, role in roles_in(text).items()}
    wanted = {name: [hash_of(generated_token(text, name))] for name in roles}
    wanted["checkout"].insert(0, earlier)
    report(rules.unlike("the tokens of two roles", found, wanted))
    with api_server.serving(WORK, NAMESPACE, []) as flags:
        if "`token` of the Secret larder-role-checkout" not in notes(values, *flags):
            raise Failed("the notes do not name the role's Secret")


@test
def an_upgrade_keeps_a_generated_token():
    for namespace, more in ((NAMESPACE, {}), ("shop", {"namespaceOverride": "shop"})):
        values = read(EXAMPLES / "roles.yaml") | more
        installed = with_secrets(values, [], namespace)
        secrets = [by_name(installed)["Secret larder-role-checkout"]]
        upgraded = with_secrets(values, secrets, namespace)
        changed = differences(by_name(installed), by_name(upgraded))
        report(f"an upgrade in {namespace} changes {path}" for path in changed)


@test
def a_role_takes_its_token_from_an_existing_secret():
    token, role = "0123456789abcdef", {"write": ["shop"], "existingSecret": "mine"}
    wanted = {"cart": {"write": ["shop"], "tokens": [hash_of(token)]}}
    for given, content in ((role, token), (role, token + "\n"), (role | wanted["cart"], token)):
        secrets = [api_server.secret("mine", {"token": content})]
        text = with_secrets({"roles": {"cart": given}}, secrets)
        # The chart makes no Secret, so the token is not in the release.
        report(differences(by_name(text), by_name(template({"roles": wanted}))))
    for roles, files, refusal in (
        ({"cart": role}, None, "the namespace cache has no Secret mine: create it"),
        ({"cart": role}, {"password": token}, "into its key `token`"),
        ({"cart": role}, {"token": token[1:]}, "16 or more"),
        ({"cart": role}, {"token": f"{token}\n{token}"}, "put one token"),
        ({"cart": role, "job": role}, {"token": token}, "roles cart and job share tokens"),
    ):
        secrets = [api_server.secret("mine", files)] if files else []
        said = with_secrets({"roles": roles}, secrets, ok=False)
        if refusal not in said or token[1:] in said:
            raise Failed(f"{roles} with {files} should say `{refusal}`, and no token:\n{said}")


@test
def without_lookup_no_token_changes():
    """Argo CD applies the output of `helm template` at every sync."""
    said = template(read(EXAMPLES / "roles.yaml"), ok=False)
    if "set roles.checkout.existingSecret instead" not in said:
        raise Failed(f"generateToken without a cluster should name existingSecret:\n{said}")
    role = {"write": ["shop"], "existingSecret": "mine"}
    said = template({"roles": {"cart": role}}, ok=False)
    if "add the hash of its token to roles.cart.tokens" not in said:
        raise Failed(f"existingSecret without a cluster should ask for the hash:\n{said}")
    hashes = {"tokens": [hash_of("0123456789abcdef")]}
    values = {"roles": {"cart": role | hashes | {"generateToken": False}}}
    if unequal(values):
        raise Failed(f"two renders of {values} differ")
    wanted = {"cart": {"write": ["shop"], **hashes}}
    report(rules.unlike("the access file", roles_in(template(values)), wanted))


def manual():
    """The text of each page of the manual and the chart, by its path."""
    pages = [REPOSITORY / "README.md", *REPOSITORY.glob("docs/*.md"), CHART / "README.md"]
    pages += [CHART / "values.yaml", *EXAMPLES.iterdir()]
    return {str(path.relative_to(REPOSITORY)): path.read_text() for path in pages}


@test
def sizing_has_one_rule_in_one_place():
    pages = manual()
    sizing = pages["docs/sizing.md"]
    pages["docs/sizing.md"] = re.sub(r"(?s)## Sizing\n.*?\n## ", "", sizing)
    rows = re.search(r"^\| memory limit (.*)\n.*\n\| usable memory (.*)", sizing, re.M).groups()
    holds = dict(zip(*(re.findall(r"\| (\d+) MiB", row) for row in rows)))
    for name, text in pages.items():
        text = re.sub(r"\s+(# )?", " ", text)
        factors = re.findall(r"\S+ times the (?:\w+ of (?:the|its|your) )?data", text)
        report(f"{name} has its own rule, `{found}`: link to Sizing" for found in factors)
        if name.endswith(".yaml"):
            for promised in re.findall(r"(\d+) MiB of data", text):
                limit = read(REPOSITORY / name)["resources"]["limits"]["memory"]
                report(rules.unlike(f"{name}: the MiB of data", promised, holds[limit[:-2]]))


@test
def the_helm_commands_of_the_manual_work():
    """Each names its release and chart, keeps the installed values, and sets valid ones."""
    count = 0
    for name, text in (manual() | {"the notes": notes({}) + notes({"shards": 2})}).items():
        text = re.sub(r"\\\n#?", " ", text)
        lines = re.findall(r"^[# ]*(helm (?:install|upgrade) .*)", text, re.M)
        # The commands that follow the values of a standby are for that release.
        standby = re.search(r"```yaml\n( *replicas: 0\n.*?)```", text, re.S)
        for command in lines + re.findall(r"`(helm (?:install|upgrade) [^`]+)`", text):
            _, verb, *words = shlex.split(command, comments=True)
            if words[:2] not in (["larder", "charts/larder"], ["larder", "CHART"]):
                raise Failed(f"{name}: `{command}` lacks the release or the chart")
            complete = "--reuse-values" in words and {"-n", "--namespace"} & set(words)
            if verb == "upgrade" and not complete:
                raise Failed(f"{name}: `{command}` lacks --reuse-values or the namespace")
            sets = [f"--set={value}" for flag, value in zip(words, words[1:]) if flag == "--set"]
            if sets:
                is_standby = standby and command in text[standby.end() :]
                template(yaml.safe_load(standby[1]) if is_standby else {"shards": 2}, *sets)
            count += 1
    print(f"{count} commands")


@pytest.fixture(scope="module", autouse=True)
def settings(is_exhaustive):
    global WORK, IS_EXHAUSTIVE
    tools.optional(tools.prometheus_program, "promtool")
    with directory() as home, pytest.MonkeyPatch.context() as patch:
        WORK, IS_EXHAUSTIVE = home, is_exhaustive
        # Do not use the caller's helm settings or repositories.
        for kind in "CACHE", "CONFIG", "DATA":
            patch.setenv(f"HELM_{kind}_HOME", str(home / "helm"))
        yield
