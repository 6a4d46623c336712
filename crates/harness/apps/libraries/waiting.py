"""Waits for conditions and for worker processes."""

import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

TIMEOUT = 60


def wait_for(condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.05)


@contextmanager
def worker(arguments):
    """Runs `python -m ARGUMENTS` until the block ends."""
    command = [sys.executable, "-m", *arguments.split()]
    with subprocess.Popen(command, cwd=Path(__file__).parent, stdout=sys.stderr) as process:
        try:
            yield
            assert process.poll() is None, "the worker has ended"
        finally:
            process.terminate()
