"""The daemon's log keeps the names and the forms that people search and alert by."""

import json
import os
import re
import subprocess
import sys

import pytest
from swarmlet.obs.log_format import FORMER_NAMES

from tests import releases
from tests.releases import TODAY

EVENT = re.compile(r'log\.(?:info|warning|error|exception)\(\s*"([a-z-]+)')
TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z")

SET_UP = """
import sys
from swarmlet.obs.log_format import configure
from swarmlet.runtime import log
configure(form=sys.argv[1], level="info")
"""

SET_UP_OF_0_5 = """
import sys, structlog
from swarmlet.obs.log import configure
log = structlog.get_logger()
configure(form=sys.argv[1], level="info")
"""

EVENTS_OF_ALL_KINDS = r"""
import enum, pathlib
Role = enum.StrEnum("Role", ["manager"])
log.debug("hidden")
log.info("ready")
log.info("a-name-that-is-longer-than-its-column", b=1.5, a=None, role=Role.manager, empty="")
log.warning("task-not-persisted", reason="it's 100%s \"full\"\nnow", name="a=b", node="\x1b[2J")
log.error("fatal", nodes=["é", 2], sizes={"a": (1,)}, path=pathlib.Path("/a b"), data=b"\0")
log.error("apply-failed", exc_info=None)
try:
    raise ValueError("wrong")
except ValueError as error:
    log.exception("board-failed", port=80)
    log.error("connection-failed", exc_info=error)
"""


def logged(script, form, source=TODAY):
    done = subprocess.run(
        [sys.executable, "-P", "-c", script, form],
        env=os.environ | {"PYTHONPATH": str(source)},
        capture_output=True,
        text=True,
        check=True,
    )
    return TIMESTAMP.sub("TIME", done.stderr)


def test_a_line_has_its_time_level_event_and_sorted_fields():
    line = logged(SET_UP + "log.info('node-state', state='down', node='a b')", "console")
    assert line == "TIME [info     ] node-state                     node='a b' state=down\n"


def test_a_line_cannot_control_the_readers_terminal():
    line = logged(SET_UP + r"log.info('node-state', node='\x1b[2J')", "console")
    assert line.endswith(" node=\\u001b[2J\n")


def test_a_field_that_names_a_stack_stays_on_its_line():
    line = logged(SET_UP + "log.info('stack-removed', stack='shop')", "console")
    assert line.endswith(" stack=shop\n")


def test_a_renamed_event_carries_its_old_name():
    script = SET_UP + "log.warning('task-not-persisted'); log.info('ready')"
    lines = map(json.loads, logged(script, "json").splitlines())
    assert [line.get("formerly") for line in lines] == ["task-starts-unkept", None]


def test_a_log_that_takes_no_more_lines_does_not_end_the_daemon():
    script = SET_UP + "log.warning('disk-full'); print('goes on')"
    with open("/dev/full", "w") as full:  # noqa: PTH123
        command = [sys.executable, "-c", script, "json"]
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=full, check=False)
    assert done.stdout == b"goes on\n"


@pytest.mark.release
@pytest.mark.parametrize(("form", "read"), [("console", str), ("json", json.loads)])
def test_lines_have_the_form_of_release_0_5(form, read, tmp_path):
    source = releases.unpacked(releases.RELEASES[4], tmp_path)
    earlier = logged(SET_UP_OF_0_5 + EVENTS_OF_ALL_KINDS, form, source).splitlines()
    lines = logged(SET_UP + EVENTS_OF_ALL_KINDS, form).splitlines()
    assert len(lines) >= 7
    assert list(map(read, lines)) == list(map(read, earlier))


def test_every_renamed_event_is_still_logged():
    source = "\n".join(path.read_text() for path in (TODAY / "swarmlet").rglob("*.py"))
    assert set(FORMER_NAMES) <= set(EVENT.findall(source))
