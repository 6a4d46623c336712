"""Dramatiq at a full quota."""

import sys

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from jobs import URL, main, run_job

broker = RedisBroker(url=URL)


@dramatiq.actor(broker=broker, max_retries=1, min_backoff=50, max_backoff=100)
def job(number: int, _payload: str) -> None:
    run_job(number)


def work() -> None:
    dramatiq.Worker(broker, worker_threads=2, worker_timeout=200).start()
    sys.stdin.read()


main(job.send, work)
