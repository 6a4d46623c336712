"""What the Python queues at a full quota share."""

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

URL = os.environ["REDIS_URL"]
JOBS_MAX = 1000
failed: set[int] = set()


def run_job(number: int) -> None:
    """Waits for the gate, fails its first attempt, and prints its second."""
    os.write(1, b"began\n")
    for _ in range(2400):
        if Path(os.environ["RUN_DIRECTORY"], "gate").exists():
            break
        time.sleep(0.05)
    if number not in failed:
        failed.add(number)
        raise ValueError("planned")
    os.write(1, f"done {number}\n".encode())


def main(enqueue: Callable[[int, str], object], work: Callable[[], object]) -> None:
    """Works, or enqueues jobs until one is refused and prints their number."""
    if sys.argv[1] == "work":
        work()
        return
    for number in range(JOBS_MAX):
        try:
            enqueue(number, "x" * 40_000)
        except Exception as error:
            if "quota" not in str(error):
                raise
            print(number)
            return
