"""The program of docs/guides/search.md must print what the guide shows."""

import os
import subprocess
import sys
from pathlib import Path

guide = (Path(__file__).parents[4] / "docs/guides/search.md").read_text()
# The first block of each language is the one that stays.
blocks = dict(block.split("\n", 1) for block in reversed(guide.split("```")[1::2]))
port = os.environ["REDIS_URL"].rsplit(":", 1)[1]
program = blocks["python"].replace("6380", port)
printed = subprocess.check_output([sys.executable, "-c", program], text=True)
assert printed == blocks["text"], printed
print("prints what it shows")
