"""Huey with its own consumer process."""

import os
from importlib.metadata import version

from huey import PriorityRedisHuey, RedisHuey
from waiting import TIMEOUT, worker

huey = RedisHuey("tasks", url=os.environ["REDIS_URL"])


@huey.task()
def square(number):
    return number * number


def main():
    results = square.map(range(20))
    revoked = square(1)
    revoked.revoke()
    assert huey.pending_count() == 21
    with worker("huey.bin.huey_consumer huey_tasks.huey --workers 3 --quiet"):
        assert results.get(blocking=True, timeout=TIMEOUT) == [n * n for n in range(20)]
        assert square.schedule((7,), delay=0.5).get(blocking=True, timeout=TIMEOUT) == 49
        pipeline = huey.enqueue(square.s(2).then(square))
        assert pipeline.get(blocking=True, timeout=TIMEOUT) == [4, 16]
    assert revoked.get() is None
    assert huey.pending_count() == huey.scheduled_count() == 0

    ranked = PriorityRedisHuey("ranked", url=os.environ["REDIS_URL"])
    task = ranked.task()(square.func)
    for priority in (1, 3, 2):
        task(priority, priority=priority)
    assert [ranked.execute(ranked.dequeue()) for _ in range(3)] == [9, 4, 1]
    print(f"{version('huey')}: results, schedules, pipelines, revocation, priorities")


if __name__ == "__main__":
    # The name of a task contains its module, which must be the same as in the consumer.
    import huey_tasks

    huey_tasks.main()
