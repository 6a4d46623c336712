"""redis-py with a list as its queue. It sends the Sentinels no password."""

import sys
import threading
import time

from producer import complete, produce
from redis import RedisError, Sentinel
from settings import MASTER, PASSWORD, SENTINELS, TIMEOUTS, TLS

addresses = [(host, int(port)) for host, port in (text.split(":") for text in SENTINELS)]
# With retries, it would ask a failed Sentinel again and again before it tries the next one.
sentinel = Sentinel(addresses, sentinel_kwargs={**TIMEOUTS, **TLS, "retry": None})
client = sentinel.master_for(MASTER, password=PASSWORD, decode_responses=True, **TIMEOUTS, **TLS)


def work() -> None:
    """A job stays in the list until it is complete."""
    while True:
        try:
            if job := client.blmove("redis-py", "redis-py", 1):
                complete(job)
                client.lrem("redis-py", 0, job)
        except RedisError as error:
            print("worker:", error, file=sys.stderr)
            time.sleep(0.1)


threading.Thread(target=work).start()
produce(lambda number: client.rpush("redis-py", number), RedisError)
