"""A producer and a consumer group for `job-queues`, with redis-py."""

import os
import sys
import time
from threading import Thread

from producer import complete, produce
from redis import Redis, RedisError

STREAM = "orders"
GROUP = "billing"
CLAIM_AFTER_MS = 3000
client = Redis.from_url(os.environ["REDIS_URL"], protocol=2)


def read(name):
    streams = client.xreadgroup(GROUP, name, {STREAM: ">"}, count=2, block=2000)
    return streams[0][1] if streams else []


def claim(name):
    """Takes the entries whose delivery or acknowledgment was lost."""
    time.sleep(1)
    return client.xautoclaim(STREAM, GROUP, name, CLAIM_AFTER_MS)[1]


def consume(name, take):
    while True:
        try:
            for entry, fields in take(name):
                complete(int(fields[b"number"]))
                client.xack(STREAM, GROUP, entry)
        except RedisError as error:
            print(f"{name}:", error, file=sys.stderr)
            time.sleep(0.1)


client.xgroup_create(STREAM, GROUP, mkstream=True)
for consumer in (("first", read), ("second", read), ("claimer", claim)):
    Thread(target=consume, args=consumer).start()
produce(lambda number: client.xadd(STREAM, {"number": number}), RedisError)
