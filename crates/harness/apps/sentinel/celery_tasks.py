"""A producer and the workers of Celery. It sends the Sentinels the password of Redis."""

import subprocess
import sys

import abandoned_pops
import abandoned_records
from celery import Celery
from kombu.exceptions import OperationalError
from producer import complete, produce
from settings import CA, MASTER, PASSWORD, SENTINELS, TIMEOUT, TIMEOUTS, TLS, WORKERS

abandoned_pops.report()
abandoned_records.report()
app = Celery("celery_tasks")
app.conf.broker_url = ";".join(f"sentinel://:{PASSWORD}@{address}" for address in SENTINELS)
app.conf.broker_use_ssl = {"ssl_ca_certs": CA} if CA else False
app.conf.broker_transport_options = {
    "master_name": MASTER,
    "sentinel_kwargs": {**TIMEOUTS, **TLS, "retry": None, "password": PASSWORD},
    **TIMEOUTS,
    # The timeouts do not apply to the worker's BRPOP.
    "health_check_interval": TIMEOUT,
    # By default, jobs that the worker had fetched return to the queue after an hour.
    "visibility_timeout": 5,
    "unacked_restore_interval": 1,
    "unacked_restore_throttle": 1,
    # A fault can leave the lock of that return behind, by default for five minutes.
    "unacked_mutex_expire": 5,
}
app.conf.broker_channel_error_retry = True
work = app.task(complete, name="work")

if __name__ == "__main__":
    arguments = "--app celery_tasks --quiet worker -c1 --without-mingle --without-gossip"
    command = [sys.executable, "-m", "celery", *arguments.split()]
    workers = [subprocess.Popen([*command, f"--hostname=w{number}"]) for number in range(WORKERS)]
    # If a reconnect fails too, kombu can use the channel that it has closed.
    produce(work.delay, (OperationalError, AttributeError))
    sys.exit(max(worker.wait() for worker in workers))
