"""Prints `unrecorded JOB` when a worker has received that job, and gives up recording it.

Kombu stores each popped job in the hash `unacked` before it runs it. After a timeout there, it
forgets the job. An error reply or a closed connection is the store's doing, and is not reported.
Prints `recorded JOB` when the worker finds a record again, because an abandoned one may be applied.
"""

from typing import Any

from kombu.transport.redis import Channel, QoS
from producer import record
from redis.exceptions import TimeoutError as ClientTimeoutError


def _record_job(event: str, message: Any) -> None:
    arguments, *_ = message.payload
    record(f"{event} {arguments[0]}")


def report() -> None:
    """Changes all channels of Redis."""
    store: Any = QoS.append
    restore: Any = Channel._do_restore_message

    def append(qos: object, message: Any, tag: str) -> None:
        try:
            store(qos, message, tag)
        except ClientTimeoutError:
            _record_job("unrecorded", message)
            raise

    def _do_restore_message(channel: Any, payload: object, *arguments: Any) -> None:
        _record_job("recorded", channel.message_to_python(payload))
        restore(channel, payload, *arguments)

    setattr(QoS, append.__name__, append)
    setattr(Channel, _do_restore_message.__name__, _do_restore_message)
