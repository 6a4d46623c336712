"""The load of Celery for `round-trips`.

Adds a backlog, and waits for the end of its input. Then prints the time of each job, in seconds.
"""

import os
import sys
import time

from celery import Celery
from producer import record

BACKLOG = 60
# The clock of this process is not slowed, so its periodic work would run too often.
FLAGS = ["--without-heartbeat", "--without-gossip", "--without-mingle"]
app = Celery("celery_steps", broker=os.environ["REDIS_URL"].split(",")[0])


@app.task
def work():
    record(str(time.monotonic()))


if __name__ == "__main__":
    for _ in range(BACKLOG):
        work.delay()
    record("ready")
    sys.stdin.read()
    app.worker_main(["--quiet", "worker", "--concurrency=4", *FLAGS])
