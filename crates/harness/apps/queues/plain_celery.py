"""A producer and a worker of Celery for `failover`. All settings have their defaults."""

import os
import subprocess
import sys
from pathlib import Path
from threading import Thread

from celery import Celery
from kombu.exceptions import OperationalError
from producer import complete, produce, record
from redis import RedisError

app = Celery("plain_celery", broker=os.environ["REDIS_URL"])


@app.task
def work(number):
    complete(number)


def run(module, task):
    """Adds jobs, and restarts the worker of `module` whenever it exits, as on an error reply."""
    Thread(target=produce, args=(task.delay, (OperationalError, RedisError)), daemon=True).start()
    command = [sys.executable, "-m", "celery", f"--app={module}", "--quiet", "worker", "-c2"]
    while subprocess.call(command, cwd=Path(__file__).parent) != 0:
        record("restarted")


if __name__ == "__main__":
    run("plain_celery", work)
