"""The lock of redis-py, in both protocols."""

import os
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase

import redis
from waiting import TIMEOUT


def increment(client):
    with client.lock("counter-lock", timeout=TIMEOUT, sleep=0.02):
        client.set("counter", int(client.get("counter")) + 1)


for protocol in (2, 3):
    client = redis.Redis.from_url(os.environ["REDIS_URL"], protocol=protocol)
    client.script_flush()
    client.set("counter", 0)
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(increment, [client] * 30))
    assert client.get("counter") == b"30"

    first = client.lock("lease", timeout=100)
    second = client.lock("lease", timeout=100)
    assert first.acquire()
    assert not second.acquire(blocking=False)
    first.extend(100)
    assert client.ttl("lease") > 100
    first.reacquire()
    assert 0 < client.ttl("lease") <= 100
    first.extend(0.1, replace_ttl=True)
    assert second.acquire(blocking_timeout=TIMEOUT)
    TestCase().assertRaises(redis.exceptions.LockNotOwnedError, first.release)
    second.release()
print(f"{redis.__version__}: a contended lock, renewal and expiry, in RESP2 and RESP3")
