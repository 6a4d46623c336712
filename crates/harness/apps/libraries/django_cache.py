"""Django's cache, in a database of its own."""

import os

import django
from django.conf import settings
from django.core.cache import cache, caches
from waiting import wait_for

BACKEND = "django.core.cache.backends.redis.RedisCache"
URL = os.environ["REDIS_URL"]
settings.configure(
    CACHES={
        "default": {"BACKEND": BACKEND, "LOCATION": f"{URL}/1"},
        "other": {"BACKEND": BACKEND, "LOCATION": f"{URL}/2"},
    }
)

assert cache.add("visits", 1)
assert not cache.add("visits", 5)
assert cache.incr("visits", 2) == 3
pages = {f"page:{number}": {"body": bytes([number]) * 100} for number in range(50)}
cache.set_many(pages)
assert cache.get_many([*pages, "absent"]) == pages
assert cache.touch("page:0", 1)
wait_for(lambda: cache.get("page:0") is None)
caches["other"].set("visits", 9)
cache.clear()
assert cache.get_many([*pages, "visits"]) == {}
assert caches["other"].get("visits") == 9
print(f"{django.__version__}: counters, many keys, expiry, clearing one database")
