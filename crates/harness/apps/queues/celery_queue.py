"""A producer and a worker of Celery for `job-queues`."""

import os

from celery import Celery
from plain_celery import run
from producer import complete

app = Celery("celery_queue", broker=os.environ["REDIS_URL"])
app.conf.broker_transport_options = {"visibility_timeout": 5}


@app.task(acks_late=True)
def work(number):
    complete(number)


if __name__ == "__main__":
    run("celery_queue", work)
