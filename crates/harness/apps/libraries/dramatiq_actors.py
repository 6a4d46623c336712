"""Dramatiq's broker, results and rate limiter."""

import os
from collections import Counter

import dramatiq
from dramatiq import rate_limits, results
from dramatiq.brokers.redis import RedisBroker
from dramatiq.rate_limits.backends import RedisBackend as LimitBackend
from dramatiq.results.backends import RedisBackend as ResultBackend
from waiting import TIMEOUT, wait_for

URL = os.environ["REDIS_URL"]
WAIT = {"block": True, "timeout": TIMEOUT * 1000}
# Every call also searches for the messages of dead workers.
broker = RedisBroker(url=URL, maintenance_chance=1_000_000)
broker.add_middleware(results.Results(backend=ResultBackend(url=URL)))
dramatiq.set_broker(broker)
runs = Counter()


@dramatiq.actor(store_results=True)
def square(number):
    return number * number


@dramatiq.actor(max_retries=1, min_backoff=50, max_backoff=100)
def fail():
    runs["fail"] += 1
    raise ValueError("planned")


worker = dramatiq.Worker(broker, worker_threads=3, worker_timeout=200)
worker.start()
messages = [square.send(number) for number in range(20)]
assert [message.get_result(**WAIT) for message in messages] == [n * n for n in range(20)]
assert square.send_with_options(args=(7,), delay=200).get_result(**WAIT) == 49
assert (square.message(2) | square.message()).run().get_result(**WAIT) == 16
fail.send()
wait_for(lambda: broker.client.zcard("dramatiq:default.XQ") == 1)
assert runs["fail"] == 2
broker.join("default", timeout=TIMEOUT * 1000)
worker.stop()

mutex = rate_limits.ConcurrentRateLimiter(LimitBackend(url=URL), "mutex", limit=1)
with mutex.acquire(), mutex.acquire(raise_on_failure=False) as has_second:
    assert not has_second
print(f"{dramatiq.__version__}: results, delays, pipelines, retries, dead letters, a mutex")
