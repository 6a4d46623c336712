"""Adds and runs jobs, and reports them. The program's argument is the pause between jobs, in ms."""

import itertools
import os
import select
import sys
import time
from collections.abc import Callable
from pathlib import Path

Errors = type[Exception] | tuple[type[Exception], ...]


def record(line: str) -> None:
    """One system call, so that the lines of threads and processes do not mix."""
    os.write(1, f"{line}\n".encode())


def complete(number: object) -> None:
    """Waits while the harness holds the workers back."""
    while Path(os.environ["RUN_DIRECTORY"], "hold").exists():
        time.sleep(0.02)
    record(f"completed {number}")


def produce(add: Callable[[int], object], errors: Errors) -> None:
    """Calls `add` with rising numbers until the input is closed."""
    for number in itertools.count():
        try:
            add(number)
            record(f"acknowledged {number}")
        except errors as error:
            record(f"failed {number}")
            print("producer:", error, file=sys.stderr)
        if select.select([sys.stdin], [], [], int(sys.argv[1]) / 1000)[0]:
            break
    record("stopped")
