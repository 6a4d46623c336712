"""Prints `unrecorded JOB` when a worker has received that job, and gives up recording it.

Kombu stores each popped job in the hash `unacked` before it runs it. After a timeout there, it
forgets the job. An error reply or a closed connection is the store's doing, and is not reported.
"""

from typing import Any

from kombu.transport.redis import QoS
from producer import record
from redis.exceptions import TimeoutError as ClientTimeoutError


def report() -> None:
    """Changes all channels of Redis."""
    store: Any = QoS.append

    def append(qos: object, message: Any, tag: str) -> None:
        try:
            store(qos, message, tag)
        except ClientTimeoutError:
            arguments, *_ = message.payload
            record(f"unrecorded {arguments[0]}")
            raise

    setattr(QoS, append.__name__, append)
