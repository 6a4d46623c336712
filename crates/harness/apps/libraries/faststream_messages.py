"""FastStream's channels, lists, streams and consumer groups."""

import asyncio
import os
from collections import defaultdict
from importlib.metadata import version

import redis
from faststream.redis import RedisBroker, StreamSub
from waiting import TIMEOUT, wait_for

URL = os.environ["REDIS_URL"]
NUMBERS = list(range(20))
broker = RedisBroker(URL, logger=None)
client = redis.Redis.from_url(URL)
received = defaultdict(list)


def collect(name, **source):
    @broker.subscriber(**source)
    async def handle(number: int):
        received[name].append(number)


collect("channel", channel="news")
collect("pattern", channel="logs.{level}")
collect("list", list="inbox")
collect("stream", stream=StreamSub("orders", last_id="0"))
collect("group", stream=StreamSub("orders", group="billing", consumer="a"))
collect("group", stream=StreamSub("orders", group="billing", consumer="b"))
collect("claimed", stream=StreamSub("stuck", group="billing", consumer="c", min_idle_time=100))


@broker.subscriber(list="square")
async def square(number: int):
    return number * number


async def until(condition):
    await asyncio.to_thread(wait_for, condition)


async def main():
    async with broker:
        await broker.publish(7, stream="stuck")
        client.xgroup_create("stuck", "billing", "0")
        assert client.xreadgroup("billing", "crashed", {"stuck": ">"})
        await broker.start()
        await until(lambda: client.pubsub_numsub("news")[0][1] and client.pubsub_numpat())
        for number in NUMBERS:
            await broker.publish(number, "news")
            await broker.publish(number, "logs.info")
            await broker.publish(number, list="inbox")
            await broker.publish(number, stream="orders")
        await until(lambda: sum(map(len, list(received.values()))) > 5 * len(NUMBERS))
        for name in ("channel", "pattern", "list", "stream"):
            assert received[name] == NUMBERS, received
        assert sorted(received["group"]) == NUMBERS
        assert received["claimed"] == [7]
        await until(lambda: client.xpending("orders", "billing")["pending"] == 0)
        for number in range(5):
            reply = await broker.request(number, list="square", timeout=TIMEOUT)
            assert await reply.decode() == number * number


asyncio.run(main())
print(f"{version('faststream')}: channels, patterns, lists, streams, groups, claims, requests")
