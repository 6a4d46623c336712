"""The Sentinels and credentials that the run `sentinel` gives to its programs."""

import os
from typing import Any

MASTER = "mymaster"
SENTINELS = os.environ["SENTINELS"].split(",")
PASSWORD = os.environ.get("REDIS_PASSWORD", "")
CA = os.environ.get("REDIS_CA")

# Only a timeout shows that a node is frozen.
TIMEOUT = int(os.environ.get("TIMEOUT_SECONDS", "2"))
TIMEOUTS: dict[str, Any] = {"socket_timeout": TIMEOUT, "socket_connect_timeout": TIMEOUT}
TLS: dict[str, Any] = {"ssl": True, "ssl_ca_certs": CA} if CA else {}
WORKERS = int(os.environ.get("WORKERS", "1"))
