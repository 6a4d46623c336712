"""A producer and a worker of Celery for `job-queues`."""

import os
import subprocess
import sys
from pathlib import Path
from threading import Thread

from celery import Celery
from kombu.exceptions import OperationalError
from producer import complete, produce, record
from redis import RedisError

app = Celery("celery_queue", broker=os.environ["REDIS_URL"])
app.conf.broker_transport_options = {"visibility_timeout": 5}


@app.task(acks_late=True)
def work(number):
    complete(number)


if __name__ == "__main__":
    Thread(target=produce, args=(work.delay, (OperationalError, RedisError)), daemon=True).start()
    command = [sys.executable, "-m", "celery", "--app=celery_queue", "--quiet", "worker", "-c2"]
    # A worker exits on an error reply, such as `ERR outcome unknown`. So it needs a supervisor.
    while subprocess.call(command, cwd=Path(__file__).parent) != 0:
        record("restarted")
