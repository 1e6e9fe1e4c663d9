"""The entry point: ^C at any time ends a command without a traceback."""

import signal
import subprocess
import sys

import pytest

#: A script that runs the entry point, and sends itself SIGINT when a given module starts to load.
INTERRUPTED_AT = """
import os, signal, sys

class Interrupt:
    def find_spec(self, name, path=None, target=None):
        if name == {module!r}:
            os.kill(os.getpid(), signal.SIGINT)

sys.argv = ["swarmlet", "--version"]
sys.meta_path.insert(0, Interrupt())
from swarmlet.__main__ import main
main()
"""


@pytest.mark.parametrize("module", ["swarmlet.cli.main", "click", "socket"])
def test_ctrl_c_during_imports_exits_silently_with_130(module):
    ran = subprocess.run(
        [sys.executable, "-c", INTERRUPTED_AT.format(module=module)],
        capture_output=True,
        check=False,
    )
    assert (ran.returncode, ran.stdout, ran.stderr) == (130, b"", b"")


def test_inherited_ignoring_of_sigint_is_kept():
    """``nohup`` and a shell's ``&`` set that up."""
    ran = subprocess.run(
        [sys.executable, "-c", INTERRUPTED_AT.format(module="swarmlet.cli.main")],
        capture_output=True,
        check=False,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_IGN),
    )
    assert ran.returncode == 0
    assert ran.stdout.startswith(b"swarmlet ")


def test_interrupt_during_exit_keeps_the_exit_status():
    code = "import atexit, os; atexit.register(os.kill, os.getpid(), 2);" + INTERRUPTED_AT
    ran = subprocess.run(
        [sys.executable, "-c", code.format(module="")], capture_output=True, check=False
    )
    assert (ran.returncode, ran.stderr) == (0, b"")


@pytest.mark.parametrize(
    ("command", "status"),
    [
        ("stack validate - <&-", 8),
        ("-H unix:///none secret create key <&-", 6),
        ("-H unix:///none exec web <&-", 6),
        ("--version >&-", 0),
        ("-H unix:///none service ls 2>&-", 6),
    ],
)
def test_closed_standard_stream_is_treated_as_empty(command, status):
    ran = subprocess.run(
        ["sh", "-c", f'"$0" -m swarmlet {command}', sys.executable],
        capture_output=True,
        text=True,
        check=False,
    )
    assert "swarmlet itself failed" not in ran.stderr
    assert ran.returncode == status, ran.stderr


@pytest.mark.parametrize(
    ("computer", "way_out"),
    [
        ("sys.platform = 'win32'", "inside WSL"),
        ("sys.version_info = (3, 9, 6)", "needs Python 3.11 or later, but this is 3.9;"),
    ],
)
def test_a_computer_that_cannot_run_swarmlet_gets_one_line_of_advice(computer, way_out):
    script = f"import sys; from swarmlet.__main__ import main; {computer}; main()"
    command = [sys.executable, "-c", script, "node", "ls"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    [line] = ran.stderr.splitlines()
    assert ran.returncode == 1
    assert way_out in line
