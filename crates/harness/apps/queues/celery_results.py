"""A Celery client waits for many results at once, for `backlogs`. The argument is their number.

The client subscribes as it does for each task that it sends. No worker runs: storing copies of one
result in batches takes far less time.
"""

import os
import sys
import time
from threading import Thread

from celery import Celery, uuid
from redis import Redis

BATCH = 500
TIMEOUT = 60
URLS = os.environ["REDIS_URL"].split(",")
app = Celery("celery_results", broker=URLS[0], backend=URLS[0])


def complete(ids):
    """Stores and publishes each result, as a worker does."""
    backend = app.backend
    backend.mark_as_done("sample", 0)
    sample = backend.get_task_meta("sample")
    pipeline = Redis.from_url(URLS[-1]).pipeline()
    for number, task_id in enumerate(ids):
        key = backend.get_key_for_task(task_id)
        value = backend.encode({**sample, "task_id": task_id, "result": number})
        pipeline.set(key, value, ex=backend.expires).publish(key, value)
        if number % BATCH == 0:
            pipeline.execute()
    pipeline.execute()


if __name__ == "__main__":
    sys.tracebacklimit = 0
    ids = [uuid() for _ in range(int(sys.argv[1]))]
    for task_id in ids:
        app.backend.on_task_call(None, task_id)
    began = time.monotonic()
    Thread(target=complete, args=(ids,), daemon=True).start()
    # A result that is already stored needs no subscription. So wait for the last one first.
    app.AsyncResult(ids[-1]).get()
    for number, task_id in enumerate(ids):
        assert app.AsyncResult(task_id).get(TIMEOUT) == number
    print(f"{len(ids)} results in {time.monotonic() - began:.1f} s", flush=True)
