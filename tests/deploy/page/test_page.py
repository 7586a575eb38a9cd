"""The status page of three nodes under load in a real browser, while the leader is killed.

$CHROMIUM names the browser. Without it, the installed one is used, or one from the system's
packages. Pictures of the page are saved in target/page.
"""

import base64
import json
import os
import shutil
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

from browser import Browser
from harness import tools
from harness.nodes import Nodes
from harness.timeouts import converges, eventually

# The settings of this test are not for `larder`.
ENV = {name: value for name, value in os.environ.items() if not name.startswith("LARDER_")}
# No page may show these.
SECRETS = ("the-key-of-somebody", "the-value-of-somebody")
# The nodes must keep their first leader while browsers start on a busy machine.
SETTINGS = {"ELECTION_TIMEOUT_MIN_MS": 1500, "ELECTION_TIMEOUT_MAX_MS": 2000}


def fetch(address: str, token: str = "") -> tuple[int, str]:
    """The status and the text of an answer."""
    request = urllib.request.Request(address, headers={"Accept": "text/html"})
    if token:
        login = base64.b64encode(f"me:{token}".encode()).decode()
        request.add_header("Authorization", f"Basic {login}")
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with direct.open(request, timeout=10) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as refusal:
        return refusal.code, refusal.read().decode()


class Page:
    """The status page in a browser."""

    def __init__(self, browser: Browser, pictures: Path):
        self.browser, self.pictures = browser, pictures

    def text(self, selector: str) -> str:
        return self.browser.run(f"document.querySelector({selector!r}).innerText")

    def shows(self, selector: str, *words: str) -> None:
        """Waits until an element shows all these words."""
        converges(
            f"{words} in {selector}",
            lambda: all(word in self.text(selector) for word in words) or self.complain(selector),
        )

    def complain(self, selector: str):
        raise AssertionError(self.text(selector))

    def look(self, name: str, width: int, **screen) -> None:
        """Checks that the page fits the width, and saves a picture of it."""
        self.browser.resize(width, 800, **screen)
        drawn = "document.querySelector('#lanes').viewBox.baseVal.width < innerWidth"
        eventually("plots of the new width", lambda: self.browser.run(drawn))
        wide = self.browser.run("document.documentElement.scrollWidth")
        assert wide <= width, f"{name}: {wide} pixels do not fit into {width}"
        self.browser.screenshot(self.pictures / f"{name}.png")


def check_refusals(address: str, tokens: dict[str, str]) -> None:
    """Strangers see nothing but probes and metrics, and only administrators see events."""
    for path in ("", "status.json", "events.json"):
        assert fetch(address + path)[0] == 401, path
        assert fetch(address + path, "wrong")[0] == 401, path
        assert fetch(address + path, tokens["admin-token"])[0] == 200, path
    assert fetch(address + "status.json", tokens["token"])[0] == 200
    status, why = fetch(address + "events.json", tokens["token"])
    assert status == 403 and "administrator" in why, why
    for path in ("livez", "readyz", "metrics"):
        assert fetch(address + path)[0] == 200, path


def check_other_roles(address: str, token: str, home: Path, pictures: Path) -> None:
    """Without an administrator's token, the page says how to see the events."""
    home.mkdir()
    with Browser(os.environ["CHROMIUM"], home) as browser:
        browser.open(f"http://me:{token}@{address}")
        page = Page(browser, pictures)
        page.shows("#no-events", "administrator", "port-forward")
        page.shows("#headline", "leads")


# Events of nodes, as (seconds, node, kind, details), and what the page makes of them.
UPDATE = [
    event
    for turn, node in enumerate("210")
    for event in [
        (100 + 20 * turn, node, "stopping", {"reason": "SIGTERM"}),
        (101 + 20 * turn, node, "stopped", {}),
        (102 + 20 * turn, "1", "member_silent", {"member": node, "silent_ms": 100}),
        (110 + 20 * turn, node, "started", {"release": "0.3.0"}),
    ]
]
CRASH = [
    (10, "0", "started", {"release": "0.2.0"}),
    (50, "1", "leadership_won", {"reason": "silence", "previous_leader": "0", "silent_ms": 742}),
    (52, "1", "member_silent", {"member": "0", "silent_ms": 1500}),
    (70, "0", "unclean_stop", {"last_event_ms": 10_000}),
    (70, "0", "started", {"release": "0.2.0"}),
]


def check_stories(page: Page) -> None:
    """A rolling update is one event, and a death stands where others saw it."""

    def with_events(events: list, what: str):
        fields = ("time_ms", "node", "kind", "details")
        made = [dict(zip(fields, (1000 * event[0], *event[1:])), message="") for event in events]
        return page.browser.run(
            f"(() => {{ const before = events; events = {{ ...events, events: {json.dumps(made)} }};"
            f"try {{ return {what}; }} finally {{ events = before; }} }})()"
        )

    told = with_events(UPDATE, "story().map((event) => event.message)")
    assert len(told) == 1, told
    for words in ("nodes 2, 1 and 0 restarted", "release 0.3.0", "50\u00a0s"):
        assert words in told[0], told
    marks = with_events(CRASH, "happened().map((event) => [event.time_ms, event.kind])")
    marks = [[time, kind] for time, kind in marks if kind != "started"]
    assert marks == [[49_258, "silent"], [50_000, "leadership_won"]], marks


def check_unevictable(page: Page) -> None:
    row = "keyspaceRow({ ...view.keyspaces[0], unevictable_ratio: %s }).textContent"
    below, above = (page.browser.run(row % ratio) for ratio in (0.79, 0.8))
    assert "cannot be evicted" not in below and "evicted take 80\u00a0%" in above, (below, above)


def wait_for_load(page: Page, count: int) -> None:
    """Waits for so many more samples with requests."""
    busy = "plot.rows.filter((row) => row.reads + row.writes > 1).length"
    wanted = page.browser.run(busy) + count
    eventually(f"{count} more samples", lambda: page.browser.run(busy) >= wanted)


def check_load(page: Page, leader: str) -> None:
    """The page shows three nodes that work."""
    page.shows("#headline", f"Node {leader} leads")
    page.shows("#state", "All 3 nodes are reachable.", "survives the loss of one")
    page.shows("#keyspaces", "default", "%")
    page.shows("#events", "leads term", "started with release")
    drawn = "['f-reads', 'f-writes', 'led'].every((kind) => document.querySelector(`svg .${kind}`))"
    eventually("plots", lambda: page.browser.run(drawn))
    for figure in ("#reads", "#writes"):
        eventually(figure, lambda figure=figure: float(page.text(figure).replace(",", "")) > 0)
    page.shows("#write-us", "to")
    wait_for_load(page, 2)


def check_loss(nodes: Nodes, page: Page, leader: str) -> None:
    """Kills the leader. The page shows the loss and the next leader."""
    nodes.kill(int(leader))
    page.shows("#state", f"Node {leader} is unreachable.", "If one more fails")
    others = [f"Node {name} leads" for name in "012" if name != leader]
    eventually("a new leader", lambda: page.text("#headline") in others)
    page.shows("#nodes", "unreachable")
    page.shows("#events", f"the leader, node {leader}, was silent", "stopped answering")
    page.shows("#advice", f"log of node {leader}")
    marked = "document.querySelector('.mark.bad') !== null"
    converges("a mark of the loss", lambda: page.browser.run(marked))


def run(nodes: Nodes, home: Path, pictures: Path) -> None:
    keys = home / "keys"
    larder = [nodes.binary, "--keys-dir", keys, "--endpoints"]
    quiet = {"env": ENV, "stdout": subprocess.DEVNULL}
    subprocess.run([nodes.binary, "init-keys", keys], check=True, **quiet)
    tokens = {name: (keys / name).read_text().split()[0] for name in ("token", "admin-token")}
    nodes.extra = {ordinal: SETTINGS | {"KEYS_DIR": keys} for ordinal in range(3)}
    nodes.start_all()
    endpoints = ",".join(nodes.endpoint(ordinal) for ordinal in range(3))
    subprocess.run([*larder, endpoints, "set", *SECRETS], check=True, **quiet)

    address = f"{nodes.address}:{nodes.port(0, 2)}/"
    leader = fetch(f"http://{address}status.json", tokens["token"])[1].split('"leader":"')[1][0]
    watched = (int(leader) + 1) % 3
    address = f"{nodes.address}:{nodes.port(watched, 2)}/"
    check_refusals(f"http://{address}", tokens)
    check_other_roles(address, tokens["token"], home / "other", pictures)
    load = ["bench", "--spread", "--workload", "mixed", "--rate", "200", "--keys", "500"]
    load = [*larder, endpoints, *load, "--get-ratio", "0.7", "--duration", "90s"]
    with subprocess.Popen(load, **quiet) as bench:
        try:
            with Browser(os.environ["CHROMIUM"], home) as browser:
                page = Page(browser, pictures)
                browser.resize(1280, 800)
                browser.open(f"http://me:{tokens['admin-token']}@{address}")
                ready = "document.querySelector('#content')?.hidden === false"
                eventually("the page", lambda: browser.run(ready))
                check_load(page, leader)
                check_stories(page)
                check_unevictable(page)
                check_loss(nodes, page, leader)
                wait_for_load(page, 2)
                page.look("light", 1280)
                page.look("dark", 1280, dark=True)
                page.look("phone", 360, phone=True)
                seen = browser.run("document.documentElement.outerHTML")
                seen += "".join(
                    fetch(f"http://{address}{path}", tokens["admin-token"])[1]
                    for path in ("status.json", "events.json")
                )
                assert not any(secret in seen for secret in SECRETS), "it shows keys or values"
                # The browser reports refused resources, and errors of the script.
                assert browser.messages == [], browser.messages
                nodes.kill(watched)
                page.shows("#alarm", f"Node {watched} is unreachable from this page.", "Open node")
                grey = "getComputedStyle(document.querySelector('#headline')).color"
                grey += " === getComputedStyle(document.querySelector('.top')).color"
                assert browser.run(grey), "the heading looks as if it were true"
                links = "[...document.querySelectorAll('#alarm a')].map((link) => link.href)"
                other = next(name for name in range(3) if name not in (watched, int(leader)))
                assert f"http://{nodes.address}:{nodes.port(other, 2)}/" in browser.run(links)
        finally:
            bench.kill()


def find_browser() -> str:
    for name in "chromium", "chromium-browser", "google-chrome":
        if found := shutil.which(name):
            return found
    tools.apt("install_package", "fonts-dejavu-core")
    return tools.system_program("chromium")


def test_page(nodes: Nodes) -> None:
    os.environ["CHROMIUM"] = os.environ.get("CHROMIUM") or find_browser()
    pictures = tools.ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "page"
    pictures.mkdir(parents=True, exist_ok=True)
    run(nodes, nodes.home, pictures)
    print(f"the page was seen; pictures are in {pictures}")
