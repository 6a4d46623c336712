"""Gitea with its sessions, cache, queues and locks behind one Sentinel URL.

A job is a new issue. It is complete when its webhook has come through Gitea's queue. The user logs
in once, and that session must outlive all faults.
"""

import json
import os
import secrets
import socket
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

from producer import complete, produce
from settings import CA, MASTER, PASSWORD, SENTINELS

HOME = Path(os.environ["RUN_DIRECTORY"], "gitea")
GITEA = ["gitea", "--work-path", str(HOME), "--config", str(HOME / "app.ini")]
TIMEOUT = 120


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        complete(event["issue"]["title"])
        self.send_response_only(204)
        self.end_headers()


class User:
    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self.browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
        self.password = secrets.token_hex()
        create = "admin user create --username app --email app@localhost --access-token"
        options = ["--must-change-password=false", "--password", self.password]
        output = subprocess.check_output([*GITEA, *create.split(), *options], text=True)
        self.token = next(line for line in output.splitlines() if "token" in line).split()[-1]

    def log_in(self) -> None:
        """Waits until Gitea listens."""
        form = f"user_name=app&password={self.password}".encode()
        deadline = time.monotonic() + TIMEOUT
        while True:
            try:
                self.browser.open(f"{self.url}/user/login", form, TIMEOUT).read()
                return
            except OSError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)

    def post(self, path: str, body: object) -> None:
        headers = {"Authorization": f"token {self.token}", "Content-Type": "application/json"}
        request = Request(f"{self.url}/api/v1/{path}", json.dumps(body).encode(), headers)
        self.browser.open(request, timeout=TIMEOUT).read()

    def open_issue(self, number: int) -> None:
        with self.browser.open(f"{self.url}/user/settings", timeout=TIMEOUT) as page:
            page.read()
            if not page.url.endswith("/user/settings"):
                raise PermissionError("the user is not logged in")
        self.post("repos/app/jobs/issues", {"title": str(number)})


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def install(port: int) -> None:
    scheme = "rediss" if CA else "redis"
    # Without this timeout, go-redis waits forever for the TLS handshake of a frozen node.
    options = f"mastername={MASTER}&dialtimeout=2s"
    url = f"{scheme}+sentinel://:{PASSWORD}@{','.join(SENTINELS)}/0?{options}"
    template = Path(__file__).with_name("gitea.ini").read_text()
    HOME.mkdir()
    (HOME / "app.ini").write_text(template.format(port=port, url=url))
    subprocess.run([*GITEA, "migrate"], stdout=sys.stderr, check=True)


def main() -> int:
    if CA:
        os.environ["SSL_CERT_FILE"] = CA
    port = free_port()
    install(port)
    user = User(port)
    receiver = HTTPServer(("127.0.0.1", 0), Webhook)
    threading.Thread(target=receiver.serve_forever, daemon=True).start()
    hook = {"url": f"http://127.0.0.1:{receiver.server_port}", "content_type": "json"}
    gitea = subprocess.Popen([*GITEA, "web"], stdout=sys.stderr)
    try:
        user.log_in()
        user.post("user/repos", {"name": "jobs"})
        user.post(
            "repos/app/jobs/hooks",
            {"type": "gitea", "active": True, "events": ["issues"], "config": hook},
        )
        produce(user.open_issue, OSError)
        return gitea.wait()
    finally:
        gitea.kill()


sys.exit(main())
