"""A headless Chromium, driven over a pipe with the DevTools protocol. Needs only Python itself."""

import base64
import json
import os
import subprocess
import threading
from pathlib import Path

ANSWER_SECONDS = 30


class Browser:
    """One browser with one page. As a context manager, it ends with the block."""

    def __init__(self, binary: str, home: Path):
        to_browser, self.write_end = os.pipe()
        self.read_end, from_browser = os.pipe()
        # Chromium reads commands from descriptor 3, and writes answers to 4.
        connected = f'exec "$@" 3<&{to_browser} 4>&{from_browser}'
        options = ["--headless=new", "--remote-debugging-pipe"]
        options += [f"--user-data-dir={home / 'profile'}"]
        options += ["--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-first-run"]
        options += ["--no-proxy-server", "--disable-background-networking", "--hide-scrollbars"]
        with open(home / "browser.log", "ab") as log:
            self.process = subprocess.Popen(
                ["bash", "-c", connected, "browser", binary, *options, "about:blank"],
                pass_fds=(to_browser, from_browser),
                stdout=log,
                stderr=log,
            )
        os.close(to_browser)
        os.close(from_browser)
        self.answers: dict[int, dict] = {}
        self.messages: list[str] = []  # errors and warnings of the page
        self.arrived = threading.Condition()
        self.number = 0
        self.session = None
        threading.Thread(target=self.listen, daemon=True).start()
        page = next(t for t in self.call("Target.getTargets")["targetInfos"] if t["type"] == "page")
        attached = self.call("Target.attachToTarget", targetId=page["targetId"], flatten=True)
        self.session = attached["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")

    def listen(self) -> None:
        with os.fdopen(self.read_end, "rb") as stream:
            rest = b""
            while part := stream.read1(1 << 20):
                *whole, rest = (rest + part).split(b"\0")
                for message in map(json.loads, whole):
                    self.take(message)

    def take(self, message: dict) -> None:
        details = message.get("params", {})
        with self.arrived:
            if "id" in message:
                self.answers[message["id"]] = message
            elif message.get("method") == "Runtime.exceptionThrown":
                self.messages.append(json.dumps(details["exceptionDetails"]))
            elif message.get("method") == "Log.entryAdded":
                self.messages.append(f"{details['entry']['level']}: {details['entry']['text']}")
            self.arrived.notify_all()

    def call(self, method: str, **params) -> dict:
        """Sends a command, and returns its result."""
        with self.arrived:
            self.number += 1
            number = self.number
        message = {"id": number, "method": method, "params": params}
        if self.session:
            message["sessionId"] = self.session
        os.write(self.write_end, json.dumps(message).encode() + b"\0")
        with self.arrived:
            done = self.arrived.wait_for(lambda: number in self.answers, ANSWER_SECONDS)
            assert done, f"the browser did not answer {method}"
            answer = self.answers.pop(number)
        assert "error" not in answer, f"{method}: {answer['error']}"
        return answer["result"]

    def run(self, script: str):
        """The value of a script in the page."""
        answer = self.call("Runtime.evaluate", expression=script, returnByValue=True)
        assert "exceptionDetails" not in answer, answer["exceptionDetails"]
        return answer["result"].get("value")

    def open(self, address: str) -> None:
        self.call("Page.navigate", url=address)

    def resize(self, width: int, height: int, *, dark: bool = False, phone: bool = False) -> None:
        """Looks at the page on another screen."""
        scale = 2 if phone else 1
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=scale,
            mobile=phone,
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])

    def screenshot(self, file: Path) -> None:
        """Saves a picture of the whole page."""
        picture = self.call("Page.captureScreenshot", captureBeyondViewport=True)
        file.write_bytes(base64.b64decode(picture["data"]))

    def __enter__(self) -> "Browser":
        return self

    def __exit__(self, *_) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self.write_end)
