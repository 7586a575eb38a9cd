"""Scenarios of scans and watches."""

import shutil
from pathlib import Path

import grpc
from clusters import OLD_ROLE_TOKEN, ROLE_TOKEN, replace
from driver import Driver
from harness.timeouts import eventually
from observer import TIMEOUT, Observer
from stage import LIMIT, Stage, await_changes

from larder.v1 import cache_pb2 as pb


def collections_in_range(stage: Stage) -> None:
    """A list neither fails a scan, nor is a write to it reported as a deletion."""

    def step(driver: Driver, key: str) -> None:
        driver.ok("watch", f"{key}b")
        driver.ok("set-many", "x", f"{key}a", f"{key}d")
        assert stage.nodes.redis("RPUSH", f"{key}b", "element") == b":1\r\n"
        assert stage.nodes.redis("HSET", f"{key}c", "field", "value") == b":1\r\n"
        driver.expect(f"scan {key}", f"ok {key}a {key}b {key}c {key}d")
        driver.expect(f"delete {key}b", "ok true")
        await_changes(driver, ["*", "-"])

    stage.each(step)


def writes_during_scan(stage: Stage) -> None:
    """The unread part of a scan must not fill the flow-control window of the connection."""
    keys, prefix = 150, f"{stage.name}/data/"
    for number in range(keys):
        stage.observer.set(f"{prefix}{number}", "x" * 100_000)
    stage.expect(f"scan-incr {prefix} @", f"ok {keys}")
    stage.observer.cache.DeletePrefix(pb.DeletePrefixRequest(prefix=prefix.encode()), TIMEOUT)


def many_watches(stage: Stage) -> None:
    """A node serves 480 streams on one connection."""
    # One driver at a time, because each watch costs the node a report every second.
    for name, driver in stage.drivers.items():
        stage.expect("watch-many @ 490", "ok" + " 1" * 490, {name: driver})


def rotated_token(stage: Stage) -> None:
    """The token file is replaced, and then the nodes revoke the token of a running watch."""
    nodes = stage.nodes
    keys = Path(shutil.copytree(nodes.variables["LARDER_KEYS_DIR"], nodes.home / "rotated-keys"))
    replace(keys / "token", OLD_ROLE_TOKEN)
    watchers = stage.start(nodes.variables | {"LARDER_KEYS_DIR": str(keys)})
    stage.expect("watch {@}", "ok", watchers)
    stage.expect("incr {@}", "ok 1", watchers)
    replace(keys / "token", ROLE_TOKEN)
    nodes.accept(ROLE_TOKEN)

    def refuses_old_token(shard: int) -> bool:
        headers = [("authorization", f"Bearer {OLD_ROLE_TOKEN}")]
        with Observer(nodes.endpoint(shard)) as observer:
            try:
                observer.cache.Get(pb.GetRequest(key=b"key", keyspace="shop"), TIMEOUT, headers)
            except grpc.RpcError as error:
                return error.code() == grpc.StatusCode.UNAUTHENTICATED
        return False

    eventually("the revocation", lambda: all(map(refuses_old_token, range(2))), LIMIT)
    for total in 2, 3:
        stage.expect("incr {@}", f"ok {total}", watchers)
        expected = [str(number) for number in range(1, total + 1)]
        stage.each(lambda driver, _, values=expected: await_changes(driver, values), watchers)
