"""A real S3 server on this host: SeaweedFS. tests/deploy/store uses it too."""

import json
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

from .kube import Failed, eventually

BUCKET = "my-bucket"
ACCESS = {"accessKey": "larder", "secretKey": "not-a-real-secret"}
# The Secret of `backup.objectStore.existingSecret`. rclone must never ask a cloud for credentials.
SECRET = {
    "RCLONE_CONFIG_STORE_ACCESS_KEY_ID": ACCESS["accessKey"],
    "RCLONE_CONFIG_STORE_SECRET_ACCESS_KEY": ACCESS["secretKey"],
    "AWS_EC2_METADATA_DISABLED": "true",
}


def free_ports(host: str, count: int) -> list[int]:
    """For servers that cannot listen on port 0. Linux gives outgoing connections other ports."""
    with ExitStack() as stack:
        held = [stack.enter_context(socket.create_server((host, 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in held]


class Store:
    """As a context manager, it runs. `programs` is the output of tests/tools/object-store."""

    def __init__(self, programs: Path, home: Path, host: str):
        self.programs, self.home, self.host = programs, home, host
        self.ports = free_ports(host, 8)
        endpoint = f"http://{host}:{self.ports[0]}"
        self.config = {"type": "s3", "provider": "SeaweedFS", "endpoint": endpoint}

    def __enter__(self) -> "Store":
        self.home.mkdir()
        identity = {"name": "larder", "credentials": [ACCESS], "actions": ["Admin"]}
        (self.home / "s3.json").write_text(json.dumps({"identities": [identity]}))
        line = [str(self.programs / "weed"), "server", "-s3", "-dir=.", "-s3.config=s3.json"]
        line += [f"-ip={self.host}", f"-ip.bind={self.host}", "-master.telemetry=false"]
        line += ["-master.volumeSizeLimitMB=64", "-volume.max=50", "-volume.minFreeSpace=0"]
        line += ["-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]
        parts = "s3", "master", "volume", "filer"
        names = [f"{part}.port{kind}" for part in parts for kind in ("", ".grpc")]
        line += [f"-{name}={port}" for name, port in zip(names, self.ports, strict=True)]
        with (self.home / "weed.log").open("wb") as log:
            self.process = subprocess.Popen(line, cwd=self.home, env={}, stdout=log, stderr=log)
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def make_bucket(self) -> None:
        """Waits until the server has started."""
        eventually("the bucket", lambda: self.rclone("mkdir", f"store:{BUCKET}") == "", 180, 1)

    def rclone(self, *arguments: str) -> str:
        """Runs rclone without the credentials and proxies of this host."""
        config = {f"RCLONE_CONFIG_STORE_{name.upper()}": it for name, it in self.config.items()}
        env = config | SECRET | {"RCLONE_CONFIG": "/dev/null"}
        line = [str(self.programs / "rclone"), *arguments, "--retries=1", "--low-level-retries=1"]
        done = subprocess.run(line, env=env, capture_output=True, text=True, timeout=120)
        if done.returncode:
            raise Failed(f"rclone {' '.join(arguments)}: {done.stderr}")
        return done.stdout

    def backups(self, folder: str) -> list[str]:
        """The names of the backups in a folder of the bucket, oldest first."""
        only = "--files-only", "--include=*.backup"
        return sorted(self.rclone("lsf", f"store:{BUCKET}/{folder}", *only).split())
