"""Each strategy of Flask-Limiter, under concurrent requests."""

import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version

from flask import Flask
from flask_limiter import Limiter


def check(strategy):
    app = Flask(strategy)
    limiter = Limiter(
        lambda: "user",
        app=app,
        default_limits=["10/hour"],
        headers_enabled=True,
        storage_uri=os.environ["REDIS_URL"],
        strategy=strategy,
    )
    app.add_url_rule("/", strategy, lambda: "hello")
    with ThreadPoolExecutor(6) as pool:
        statuses = Counter(pool.map(lambda _: app.test_client().get("/").status_code, range(25)))
    assert statuses == {200: 10, 429: 15}, (strategy, statuses)
    limiter.reset()
    assert app.test_client().get("/").headers["X-RateLimit-Remaining"] == "9", strategy


for strategy in ("fixed-window", "moving-window", "sliding-window-counter"):
    check(strategy)
print(f"{version('flask-limiter')}: three strategies, headers, reset")
