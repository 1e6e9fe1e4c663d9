"""The daemon's imports leave out what it does not use, and the code still works."""

import subprocess
import sys

import pytest
from swarmlet.config import parse_flags

SAMPLE = '''"""Module."""
import enum
class Colour(enum.Enum):
    """Class."""
    RED = 1
    @property
    def word(self) -> str:
        """Property."""
        return "red"
def twice(number: int) -> int:
    """Function."""
    return 2 * number
'''


def output_of(code, folder):
    command = [sys.executable, "-c", f"from swarmlet.runtime.small_imports import *\n{code}"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout


def test_code_works_without_its_documentation(tmp_path):
    (tmp_path / "sample.py").write_text(SAMPLE)
    code = """
with drop_documentation(): import sample as s
print(s.__doc__, s.Colour.__doc__, s.twice.__doc__, s.twice.__annotations__)
print("Function." in s.twice.__code__.co_consts, s.twice(2), s.Colour.RED.word)"""
    assert output_of(code, tmp_path) == "None None None {}\nFalse 4 red\n"


def test_skipped_modules_are_available_later(tmp_path):
    code = """
with skip_unused_imports(): import idna, structlog
print({"asyncio", "idna", "rich"} & set(sys.modules))
import rich
print(idna.encode("b\\xfccher"))"""
    assert output_of(code, tmp_path) == "set()\nb'xn--bcher-kva'\n"


def test_later_modules_of_swarmlet_lose_their_documentation(tmp_path):
    code = """
drop_later_documentation()
import swarmlet.model.sizes, swarmlet.model.quantities, shlex, swarmlet.errors
print(swarmlet.model.sizes.parse_size.__doc__, bool(shlex.quote.__doc__))"""
    assert output_of(code, tmp_path) == "None True\n"


def test_libraries_work_with_deferred_modules(tmp_path):
    (tmp_path / "sample.py").write_text(SAMPLE)
    code = """
with skip_unused_imports():
    import inspect, msgspec, pysyncobj, shutil, structlog, subprocess, traceback, trio, uuid
print(set(small_imports._DEFERRED) & set(sys.modules))
import sample
print(inspect.getsource(sample.Colour).split()[:2], inspect.signature(len))
print(msgspec.json.schema(int), pysyncobj.journal.loads(pysyncobj.journal.dumps(7)))
print(structlog.ReturnLogger().msg("word"), structlog.stdlib.BoundLogger.__name__)
print(subprocess.run(["echo", "-n", "text"], text=True, capture_output=True).stdout)
print(shutil.make_archive("sample", "xztar", base_dir="sample.py").endswith(".tar.xz"))
try: sample.twice(None)
except TypeError: print("return 2 * number" in traceback.format_exc())"""
    assert output_of(f"from swarmlet.runtime import small_imports{code}", tmp_path).split("\n") == [
        "set()",
        "['class', 'Colour(enum.Enum):'] (obj, /)",
        "{'type': 'integer'} 7",
        "word BoundLogger",
        "text",
        "True",
        "True",
        "",
    ]


@pytest.mark.parametrize(
    ("args", "flags"),
    [
        (["--state-dir=/a=b", "--config", "f"], {"state_dir": "/a=b", "config": "f"}),
        (["--api-addr="], {"api_addr": ""}),
        (["--help"], None),
        (["--socket"], None),
        (["--state_dir=/a"], None),
        (["word", "word"], None),
    ],
)
def test_only_plain_daemon_flags_are_parsed_without_the_command_line(args, flags):
    assert parse_flags(args) == flags
