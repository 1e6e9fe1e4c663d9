"""The calls of Linux that some builds of Python lack."""

import os
import select
import signal
import subprocess
from io import FileIO
from pathlib import Path

import pytest
from swarmlet.runtime.system_calls import (
    checked,
    libc,
    memfd_create,
    pidfd_open,
    pidfd_send_signal,
)


def test_a_file_in_memory_can_be_read_by_its_path_and_is_not_inherited():
    with FileIO(memfd_create("key"), "w") as file:
        file.write(b"secret")
        assert Path(f"/proc/self/fd/{file.fileno()}").read_bytes() == b"secret"
        assert not os.get_inheritable(file.fileno())


def test_a_process_gets_a_signal_through_its_descriptor_until_it_has_ended():
    with subprocess.Popen(["sleep", "60"]) as child, FileIO(pidfd_open(child.pid)) as process:
        assert not select.select([process], [], [], 0)[0]
        pidfd_send_signal(process.fileno(), signal.SIGTERM)
        assert child.wait() == -signal.SIGTERM
        assert select.select([process], [], [], 0)[0]
        with pytest.raises(ProcessLookupError):
            pidfd_send_signal(process.fileno(), signal.SIGTERM)
    with pytest.raises(ProcessLookupError):
        pidfd_open(child.pid)


def test_a_failed_call_raises_the_error_of_the_system_and_names_its_subject(tmp_path):
    missing = tmp_path / "missing"
    with pytest.raises(FileNotFoundError, match="No such file or directory: 'the folder'"):
        checked(libc.rmdir(bytes(missing)), "the folder")
