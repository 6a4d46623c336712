"""Huey at a full quota."""

from huey import RedisHuey
from jobs import URL, main, run_job


def job(number: int, _payload: str) -> None:
    run_job(number)


huey = RedisHuey("tasks", url=URL)
main(huey.task(retries=1)(job), lambda: huey.create_consumer(workers=2).run())
