"""A producer and a worker of Celery. It sends the Sentinels the password of Redis."""

import subprocess
import sys

from celery import Celery
from kombu.exceptions import OperationalError
from producer import complete, produce
from settings import CA, MASTER, PASSWORD, SENTINELS, TIMEOUTS, TLS

app = Celery("celery_tasks")
app.conf.broker_url = ";".join(f"sentinel://:{PASSWORD}@{address}" for address in SENTINELS)
app.conf.broker_use_ssl = {"ssl_ca_certs": CA} if CA else False
app.conf.broker_transport_options = {
    "master_name": MASTER,
    "sentinel_kwargs": {**TIMEOUTS, **TLS, "retry": None, "password": PASSWORD},
    **TIMEOUTS,
}
work = app.task(complete, name="work")

if __name__ == "__main__":
    arguments = ["--app", "celery_tasks", "--quiet", "worker", "--concurrency", "1"]
    worker = subprocess.Popen([sys.executable, "-m", "celery", *arguments])
    produce(work.delay, OperationalError)
    sys.exit(worker.wait())
