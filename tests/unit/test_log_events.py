"""Log events keep the names that people search and alert by."""

import json
import re
import subprocess
import sys

from swarmlet.obs.log import FORMER_NAMES

from tests.releases import TODAY

EVENT = re.compile(r'log\.(?:info|warning|error|exception)\(\s*"([a-z-]+)')


def test_a_renamed_event_carries_its_old_name():
    script = (
        "import structlog; from swarmlet.obs import log; log.configure(form='json', level='info');"
        "structlog.get_logger().warning('task-not-persisted'); structlog.get_logger().info('ready')"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    lines = map(json.loads, done.stderr.splitlines())
    assert [line.get("formerly") for line in lines] == ["task-starts-unkept", None]


def test_every_renamed_event_is_still_logged():
    source = "\n".join(path.read_text() for path in (TODAY / "swarmlet").rglob("*.py"))
    assert set(FORMER_NAMES) <= set(EVENT.findall(source))
