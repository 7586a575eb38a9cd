"""Waiting on conditions, and the difference between a timeout and any other failure.

plugin.py retries a test only after a timeout. A test that starts a program of its own, for example
in another network namespace, learns of a timeout by EXIT_CODE: see `run_test` and `run_program`.
"""

import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import Any

# EX_TEMPFAIL of sysexits.h.
EXIT_CODE = 75


class TimedOut(AssertionError):
    """A time limit of the test itself ran out, and the test has seen no wrong result."""


def eventually(what: str, condition: Callable, seconds: float = 30.0):
    """Polls until `condition` returns a true value, and returns it. Then fails as a timeout.

    This is for progress, such as a leader or more jobs. A false value or an exception must mean
    "not yet".
    """
    end = time.monotonic() + seconds
    tick = threading.Event()
    last: object = "never true"
    while time.monotonic() < end:
        try:
            if found := condition():
                return found
        except Exception as error:  # the next poll may fare better
            last = error
        tick.wait(0.02)
    raise TimedOut(f"waited {seconds} s for {what}; last seen: {last}")


def converges(what: str, condition: Callable, seconds: float = 30.0):
    """Like `eventually`, for a condition that Larder guarantees. Its failure is never retried."""
    try:
        return eventually(what, condition, seconds)
    except TimedOut as error:
        raise AssertionError(f"still wrong: {error}") from None


def is_timeout(error: BaseException | None) -> bool:
    """Whether the error is a timeout, and did not occur during the handling of another failure."""
    if isinstance(error, SystemExit):
        return error.code == EXIT_CODE
    if not isinstance(error, (TimedOut, subprocess.TimeoutExpired)):
        return False
    return error.__context__ is None or is_timeout(error.__context__)


def run_test(main: Callable[[], None]) -> None:
    """Runs the main function of a program that a test has started."""
    try:
        main()
    except Exception as error:
        traceback.print_exc()
        sys.exit(EXIT_CODE if is_timeout(error) else 1)


def run_program(command: list, **options: Any) -> None:
    """Runs a program that uses `run_test`, and fails as it does."""
    code = subprocess.run(command, check=False, **options).returncode
    if code != 0:
        raise (TimedOut if code == EXIT_CODE else AssertionError)(f"{command} ended with {code}")
