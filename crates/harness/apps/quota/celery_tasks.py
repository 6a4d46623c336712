"""Celery at a full quota."""

import celery
from jobs import URL, main, run_job


def job(number: int, _payload: str) -> None:
    run_job(number)


app = celery.Celery(broker=URL)
task = app.task(job, autoretry_for=(ValueError,), max_retries=1, default_retry_delay=0.1)
main(task.delay, lambda: app.worker_main(["worker", "--concurrency=1"]))
