"""Django's own tests of its Redis cache and of sessions in a cache, with two of three nodes."""

import os
import re
import subprocess
import sys

from leader import was_killed

print("ready", flush=True)
while not was_killed():
    pass

run = subprocess.run(
    [sys.executable, "runtests.py", "--settings", "django_settings", "--parallel", "1"]
    + ["cache.tests.RedisCacheTests", "sessions_tests.tests.CacheSessionTests"],
    cwd=sys.argv[1],
    env=os.environ | {"PYTHONPATH": os.path.dirname(__file__)},
    stdout=subprocess.PIPE,
    stderr=subprocess.STDOUT,
    text=True,
)
count = re.search(r"^Ran (\d+) tests", run.stdout, re.MULTILINE)
if run.returncode != 0 or not count or int(count[1]) < 50:
    sys.exit(run.stdout)
print(f"passed {count[1]} of Django's own tests")
