"""Waiting on conditions, and the difference between a timeout and any other failure.

tests/run retries a failed test only if its result line is `test PART::NAME ... FAILED (TEST
TIMEOUT)`. A program with several tests prints that line with `verdict`. A program that is one test
ends with EXIT_CODE, and its shell script prints the line with `report_failure` of
tests/tools/results.
"""

import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import NoReturn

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


def verdict(error: BaseException) -> str:
    """The end of the result line of a test that failed with this error."""
    return "FAILED (TEST TIMEOUT)" if is_timeout(error) else "FAILED"


def exit_with(error: BaseException, message: str) -> NoReturn:
    """Ends a program that is one test, and has failed with this error."""
    print(message, file=sys.stderr)
    sys.exit(EXIT_CODE if is_timeout(error) else 1)


def run_test(main: Callable[[], None]) -> None:
    """Runs a program that is one test."""
    try:
        main()
    except Exception as error:
        exit_with(error, traceback.format_exc())
