"""What the Jobs of the chart rely on: backups in a directory, and a restore that runs once."""

from pathlib import Path

from tools import Cluster


def library(name: str, function: str, result: int) -> list:
    code = f"redis.register_function('{function}', function() return {result} end)"
    return ["FUNCTION", "LOAD", "REPLACE", f"#!lua name={name}\n{code}"]


def libraries(binary: str, home: Path) -> None:
    """An application has loaded libraries before the restore. Each counts as a key would."""
    file = home / "libraries.backup"
    with Cluster(binary, home / "cluster") as cluster:

        def results(*functions: str) -> list:
            return cluster.connect().pipeline([["FCALL", name, 0] for name in functions])

        cluster.write({0: [library(name, name, 1) for name in "abc"]})
        cluster.tool("backup", file)
        cluster.clear()
        cluster.write({0: [library("a", "a", 2), library("own", "own", 2)]})
        cluster.tool("restore", file)
        assert results("a", "b", "c", "own") == [2, 1, 1, 2]
        cluster.tool("restore", file, "--replace")
        assert results("a", "b", "c", "own") == [1, 1, 1, 2]
        cluster.clear()
        cluster.write({0: [library("own", "b", 2)]})
        assert "the libraries b;" in cluster.tool("restore", file, "--once", code=3).said
        assert results("a", "b", "c") == [1, 2, 1]
        # A restore that has only left out refused keys is not repeated either.
        assert "already" in cluster.tool("restore", file, "--once").said


def unfinished_backup(binary: str, home: Path) -> None:
    """The file of a killed backup makes room before the next one is written, not after it."""
    backups = home / "backups"
    backups.mkdir()
    (backups / "larder-2020-01-01T00-00-00Z.backup.unfinished").write_bytes(b"half")
    with Cluster(binary, home / "cluster") as cluster:
        cluster.kill()
        cluster.tool("backup", backups, "--keep", 1, "--timeout", "100ms", code=1)
    assert not list(backups.iterdir())


def restore_once(binary: str, home: Path) -> None:
    """The newest usable backup is restored once, and no backup comes before that."""
    backups, days = home / "backups", iter(range(1, 9))
    backups.mkdir()

    def back_up(cluster: Cluster, *flags: str) -> Path:
        made = Path(cluster.json("backup", backups, *flags)["file"])
        return made.rename(backups / f"larder-2020-01-{next(days):02}T00-00-00Z.backup")

    with Cluster(binary, home / "lost") as cluster:
        for value in "old", "good", "damaged":
            cluster.write({0: [["SET", "key", value]]})
            last = back_up(cluster)
        last.write_bytes(last.read_bytes()[:-20])
        cluster.clear()
        back_up(cluster)
    # The backup of the first new cluster has its record of the restore.
    for name in "first", "second":
        with Cluster(binary, home / name) as cluster:
            cluster.tool("backup", backups, "--after-restore", "--keep", 1, code=3)
            cluster.tool("restore", backups, "--newest", "--once")
            assert cluster.connect().call("GET", "key") == b"good"
            back_up(cluster, "--after-restore")
            cluster.clear()
            assert "already" in cluster.tool("restore", backups, "--newest", "--once").said
            assert cluster.connect().call("GET", "key") is None
            assert not cluster.tool("check").said
    with Cluster(binary, home / "by-hand") as cluster:
        cluster.tool("restore", backups, "--newest")
        assert "larder-restored" not in cluster.keyspaces()
        # An empty backup is no choice, even if it is the only one.
        cluster.clear()
        (alone := home / "alone").mkdir()
        cluster.tool("backup", alone, "--label")
        refused = cluster.tool("restore", alone, "--newest", "--once", code=None)
        assert refused.code and "which has no keys" in refused.said, refused


def backup_after_the_loss(binary: str, home: Path) -> None:
    """The few keys that an emptied cluster has gathered do not pass for the newest backup."""
    backups, listed, chosen = home / "backups", home / "listed", home / "chosen"
    backups.mkdir()

    def back_up(cluster: Cluster, day: int) -> Path:
        made = Path(cluster.json("backup", backups, "--label")["file"])
        label = made.name.partition(".")[2]
        path = made.rename(backups / f"larder-2020-01-0{day}T00-00-00Z.{label}")
        listed.write_text("".join(f"{one.name}\n" for one in backups.iterdir()))
        return path

    with Cluster(binary, home / "lost") as cluster:
        cluster.write({0: [["SET", key, 1] for key in "abc"]})
        whole = back_up(cluster, 1)
    choices = ["restore", backups, "--newest"], ["select-backups", listed, chosen]
    with Cluster(binary, home / "emptied") as cluster:
        cluster.write({0: [["SET", "new", 1]]})
        back_up(cluster, 2)
        assert all(whole.name in cluster.tool(*one, code=2).said for one in choices)
        # Once it has been restored, a cluster may shrink.
        cluster.tool("restore", whole)
        cluster.write({0: [["DEL", "a", "b"]]})
        newest = back_up(cluster, 3)
        assert all(newest.name in cluster.tool(*one).said for one in choices)
        # After the loss of a shard, an installation keeps its id, and its revisions skip ahead.
        same_id = newest.name.split(".")[1]
        partial = f"larder-2020-01-04T00-00-00Z.{same_id}.r{2**41}.k1.backup"
        listed.write_text(f"{newest.name}\n{partial}\n")
        assert newest.name in cluster.tool(*choices[1], code=2).said


ALL = [libraries, unfinished_backup, restore_once, backup_after_the_loss]
