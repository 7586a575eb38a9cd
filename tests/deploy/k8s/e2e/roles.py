"""Roles and keyspaces from the values, separate Secrets for TLS and tokens, and the bench Job."""

import base64
import json
import re
import secrets
import shlex
import tempfile
from pathlib import Path

import grpc
from larder.v1 import cache_pb2

from .examples import arguments, tested
from .fleet import Fleet
from .kube import Failed, Kube, Violated, command, converges, eventually
from .load import Endpoint, Keys
from .run import Run, step

# The names in examples/cert-manager.yaml and examples/roles.yaml.
TLS_SECRET, TOKENS_SECRET, ROLE_SECRET = "larder-tls", "larder-tokens", "larder-role-checkout"
KEYSPACE = "payments"
# The Secret of a second role, which only reads.
READER_SECRET = "reports-token"
READER = [f"roles.reports.read={{{KEYSPACE}}}", f"roles.reports.existingSecret={READER_SECRET}"]
# `helm template` cannot read Secrets, so the dry run has the values for Argo CD.
WITHOUT_LOOKUP = [
    "roles.checkout.generateToken=false",
    "roles.checkout.existingSecret=checkout-token",
    f"roles.checkout.tokens={{sha256:{'0' * 64}}}",
]


def tls_name(run: Run) -> str:
    return f"{run.RELEASE}.{run.namespace}.svc"


def values(run: Run, *more: str) -> list[str]:
    """Both examples, without the objects for cert-manager, which the cluster need not have."""
    return [
        *("--values", str(run.chart / "examples" / "cert-manager.yaml")),
        *arguments(run, "roles", f"tls.name={tls_name(run)}", *more),
        *("--set-json", "extraObjects=[]"),
    ]


def certificates(run: Run) -> dict[str, str]:
    """The files that cert-manager writes for the example: SEC 1 key, no subject, and 90 days."""
    domain = run.options.cluster_domain or "cluster.local"
    name = tls_name(run)
    hosts = [name, f"{name}.{domain}", f"*.{run.RELEASE}-headless.{run.namespace}.svc.{domain}"]
    extensions = [
        "basicConstraints=critical,CA:FALSE",
        "keyUsage=critical,digitalSignature",
        "extendedKeyUsage=serverAuth,clientAuth",
        "subjectAltName=critical," + ",".join(f"DNS:{host}" for host in hosts),
    ]
    with tempfile.TemporaryDirectory() as directory:
        ca_key, ca, key, certificate = (
            Path(directory, file) for file in ("ca.key", "ca.crt", "tls.key", "tls.crt")
        )
        for path in (ca_key, key):
            command("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", path)
        request = ["openssl", "req", "-x509", "-days", "90"]
        command(*request, "-key", ca_key, "-subj", "/CN=larder-ca", "-out", ca)
        command(
            *request,
            *("-key", key, "-subj", "/", "-CA", ca, "-CAkey", ca_key, "-out", certificate),
            *[word for extension in extensions for word in ("-addext", extension)],
        )
        return {path.name: path.read_text() for path in (ca, key, certificate)}


def create_secret(run: Run, name: str, files: dict[str, str], kind: str = "Opaque") -> None:
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": kind}
    run.kube.apply(secret | {"stringData": files})
    run.afterwards(run.kube, "delete", "secret", name)


def role_token(kube: Kube) -> str:
    return base64.b64decode(kube.get("secret", ROLE_SECRET)["data"]["token"]).decode()


def example(run: Run, file: str, token_secret: str) -> dict:
    """An example manifest, with the changes that its comments ask for: the image and Secrets."""
    source = run.chart / "examples" / file
    manifest = json.loads(run.kube("create", "--dry-run=client", "-o", "json", "-f", source))
    pod = manifest["spec"].get("template", manifest)["spec"]
    for container in pod["containers"]:
        container["image"] = run.options.image
    authority, token = pod["volumes"][0]["projected"]["sources"]
    authority["secret"]["name"], token["secret"]["name"] = TLS_SECRET, token_secret
    return manifest


def application(run: Run, secret: str, *words: str, refused: bool = False) -> str:
    """Runs `larder` in a pod that has only the CA and this Secret's token. Returns its log."""
    pod = example(run, "client-pod.yaml", secret)
    name = pod["metadata"]["name"] = f"application-{secrets.token_hex(3)}"
    del pod["spec"]["initContainers"]
    pod["spec"]["restartPolicy"] = "Never"
    pod["spec"]["containers"][0]["args"] = words
    run.kube.apply(pod)
    run.afterwards(run.kube, "delete", "pod", name)

    def ended() -> str | None:
        phase = run.kube.get("pod", name)["status"].get("phase")
        return phase if phase in ("Succeeded", "Failed") else None

    phase = eventually(f"the pod {name} to end", ended, 60, every=0.5)
    log = run.kube("logs", name).strip()
    if (phase == "Failed") != refused or refused and "may not" not in log:
        raise Failed(f"`larder {' '.join(words)}` with the Secret {secret}: {phase}: {log}")
    return log


def has_the_order(run: Run, secret: str) -> None:
    found = application(run, secret, "get", "order", "--keyspace", KEYSPACE)
    if found != "paid":
        raise Violated(f"the application's key has the value {found!r}")


def evicts_nothing(fleet: Fleet) -> None:
    listed = fleet.kube.larder(fleet.pods()[0].name, "keyspace", "list").stdout
    if not any(KEYSPACE in line and "noeviction" in line for line in listed.splitlines()):
        raise Failed(f"no keyspace {KEYSPACE} with the policy noeviction:\n{listed}")


def accepted_by(fleet: Fleet, token: str) -> int:
    """The number of nodes that let this token read the keyspace."""
    keys, count = fleet.endpoints.keys, 0
    for _, known in fleet.endpoints.all():
        endpoint = Endpoint(known.address, Keys(keys.authority, token, keys.name))
        with endpoint.channel:
            try:
                endpoint.cache.Get(cache_pb2.GetRequest(keyspace=KEYSPACE, key=b"order"), timeout=5)
                count += 1
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.UNAUTHENTICATED:
                    raise
    return count


def replace_token(run: Run, fleet: Fleet) -> None:
    """Replaces the generated token as the manual says. No node restarts for that."""
    old, before = role_token(run.kube), fleet.identities()
    run.kube("delete", "secret", ROLE_SECRET)
    fleet.helm.upgrade(fleet.release, ["--reuse-values"])
    new = role_token(run.kube)
    converges(
        "all nodes to accept only the new token",
        lambda: (accepted_by(fleet, new), accepted_by(fleet, old)) == (3, 0),
        180,
        every=3,
    )
    if fleet.identities() != before:
        raise Failed("a new token restarted a node")


def bench(run: Run) -> None:
    """Runs the example Job with the commands in its comment, and prints the report."""
    text = (run.chart / "examples" / "bench-job.yaml").read_text()
    create, wait, logs, delete = map(shlex.split, re.findall(r"#   kubectl -n larder (.*)", text))
    job = example(run, "bench-job.yaml", TOKENS_SECRET)
    run.kube(*create[:-1], "-", stdin=json.dumps(job))
    run.afterwards(run.kube, *delete)
    # A pod that fails at once is never ready, and its log says why.
    run.kube(*wait, timeout=150, check=False)
    log = run.kube(*logs, timeout=job["spec"]["activeDeadlineSeconds"])
    print("".join(f"  {line}\n" for line in log.splitlines()), end="")

    def ended() -> dict | None:
        status = run.kube.get("job", job["metadata"]["name"])["status"]
        return status if status.get("succeeded") or status.get("failed") else None

    # On a busy host, the right verdict may be that no rate is fast enough.
    too_slow = "larder: no rate keeps p99 below" in log
    if not eventually("the Job to end", ended, 60).get("succeeded") and not too_slow:
        raise Failed(f"the Job failed: {log[-500:]}")
    nodes = [f"| {run.RELEASE}-{number}." for number in range(3)]
    parts = ["p99 ms", *nodes, "| load generator", " 0 evictions", "bottleneck: "]
    missing = [part for part in parts if part not in log]
    if missing:
        raise Failed(f"the Job's log lacks {missing}")


@step(
    "roles-and-bench",
    "separate Secrets for TLS and tokens; a role's generated token works only in its keyspace, "
    "which keeps its data when it leaves the values; the token is replaced; the bench Job reports",
    alone=True,
    slow=True,
    values=lambda run: [values(run, *WITHOUT_LOOKUP)],
    refused={"roles.checkout.generateToken=true": "existingSecret"},
)
def roles_and_bench(run: Run) -> None:
    files, token = certificates(run), secrets.token_hex(32)
    create_secret(run, TLS_SECRET, files, "kubernetes.io/tls")
    tokens = {"token": token, "password": token, "admin-token": secrets.token_hex(32)}
    create_secret(run, TOKENS_SECRET, tokens)
    # With a newline, as `kubectl create secret --from-file` leaves it.
    create_secret(run, READER_SECRET, {"token": secrets.token_hex(32) + "\n"})
    fleet = run.prepare(values(run, *READER))
    fleet.endpoints.secret = None
    fleet.endpoints.keys = Keys(files["ca.crt"].encode(), token, tls_name(run))
    fleet.install()
    fleet.whole(3)
    fleet.start_load()
    tested(fleet)

    evicts_nothing(fleet)
    application(run, ROLE_SECRET, "set", "order", "paid", "--keyspace", KEYSPACE)
    print(f"  {application(run, ROLE_SECRET, 'set', 'order', 'paid', refused=True)}")
    application(run, ROLE_SECRET, "get", "order", refused=True)
    has_the_order(run, READER_SECRET)
    application(run, READER_SECRET, "del", "order", "--keyspace", KEYSPACE, refused=True)

    generated, before = role_token(run.kube), fleet.identities()
    fleet.fault()
    fleet.helm.upgrade(fleet.release, values(run, *READER, f"keyspaces.{KEYSPACE}=null"))
    workload = f"statefulset/{fleet.release}"
    run.kube("rollout", "status", workload, "--timeout", "180s", timeout=200)
    fleet.whole(3, before)
    if KEYSPACE in run.kube("get", workload, "-o", "json"):
        raise Failed(f"the nodes still have the keyspace {KEYSPACE} in their settings")
    if role_token(run.kube) != generated:
        raise Failed("`helm upgrade` changed the generated token")
    evicts_nothing(fleet)
    has_the_order(run, ROLE_SECRET)

    replace_token(run, fleet)
    # The search overloads the cluster on purpose, so the write gap is measured before it.
    run.measure()
    fleet.load.pause()
    bench(run)
    fleet.load.verify()
    has_the_order(run, ROLE_SECRET)
    run.clear()
