"""Line tables without columns give every instruction its line."""

from pathlib import Path
from types import CodeType

import pytest
import trio
from swarmlet.consensus.core import raft
from swarmlet.runtime.line_tables import without_columns


def all_code(code):
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from all_code(constant)


@pytest.mark.parametrize(
    "source",
    [
        Path(raft.__file__).read_text(),
        Path(trio._core._run.__file__).read_text(),
        "for item in items:" + "\n" * 5000 + "    print(item)",
    ],
    ids=["raft", "trio", "distant lines"],
)
def test_every_instruction_keeps_its_line(source):
    for code in all_code(compile(source, "sample", "exec")):
        short = code.replace(co_linetable=without_columns(code))
        assert [line for line, *_ in short.co_positions()] == [
            line for line, *_ in code.co_positions()
        ]
        assert len(short.co_linetable) <= len(code.co_linetable)
