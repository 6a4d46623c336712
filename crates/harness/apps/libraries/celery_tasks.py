"""Celery's broker and result backend, with its own worker processes."""

import os
from unittest import TestCase

import celery
from waiting import TIMEOUT, worker

URL = os.environ["REDIS_URL"]
app = celery.Celery("celery_tasks", broker=f"{URL}/0", backend=f"{URL}/3")


@app.task
def square(number):
    return number * number


@app.task
def total(numbers):
    return sum(numbers)


@app.task(bind=True, acks_late=True)
def retry_twice(task):
    if task.request.retries < 2:
        raise task.retry(countdown=0.1)
    return task.request.retries


if __name__ == "__main__":
    results = [square.apply_async((number,), priority=number) for number in range(10)]
    with worker("celery --app celery_tasks worker --concurrency 2 --hostname one@test --events"):
        assert [result.get(TIMEOUT) for result in results] == [n * n for n in range(10)]
        assert (square.s(2) | square.s())().get(TIMEOUT) == 16
        assert celery.chord(square.s(n) for n in range(10))(total.s()).get(TIMEOUT) == 285
        assert retry_twice.delay().get(TIMEOUT) == 2
        TestCase().assertRaises(TypeError, square.delay("text").get, TIMEOUT)
        assert app.control.ping(["one@test"], TIMEOUT) == [{"one@test": {"ok": "pong"}}]
    # A result unsubscribes when it is freed, which is too late during the interpreter's exit.
    results.clear()
    print(f"{celery.__version__}: results, chains, chords, retries, failures, remote control")
