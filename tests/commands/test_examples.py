"""The files of ``examples/`` are deployed by the commands in their first lines."""

import re
import shlex
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).parents[2]
DEPLOYMENT = re.compile(r"^#.* swarmlet (compose .* up) --wait", re.MULTILINE)
FILES = [
    path
    for path in sorted(CHECKOUT.glob("examples/**/*.yml"))
    if "\nservices:" in path.read_text() and path.parent.name != "guestbook"  # the tutorial's
]
VARIABLES = ("DB_PASSWORD", "ADDRESS", "ADDRESSES", "DNS_SERVER", "ZONE", "RECORD")


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_the_command_of_an_example_plans_its_services(path, cluster, monkeypatch):
    monkeypatch.chdir(CHECKOUT)
    text = path.read_text()
    if "external: true" in text:
        for name in ("backup", "db-password", "pg-password", "wg0.conf", "dns-key", "hcloud-token"):
            cluster.post("/secrets/create", {"Name": name, "Data": "eA=="})
    words = shlex.split(DEPLOYMENT.findall(text)[0])
    planned = cluster.ok(*words, "--dry-run", "--pull=never", env=dict.fromkeys(VARIABLES, "x"))
    assert "create" in planned.out + planned.err
