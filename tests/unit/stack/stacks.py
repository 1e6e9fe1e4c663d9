"""Writes a test's stack files to a temporary folder, and loads them."""

from collections.abc import Mapping, Sequence
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from swarmlet.stack.load import load_all
from swarmlet.stack.plan import Stack, validate_stack
from swarmlet.stack.problems import Diagnostics, StackError
from swarmlet.stack.project import load_project

#: The default name of a stack file.
FILE = "x.yml"


def stack_of(
    files: str | Mapping[str, str],
    *given: str,
    variables: Mapping[str, str] | None = None,
    env_files: Sequence[str] = (),
    profiles: Sequence[str] = (),
) -> Stack:
    """Write ``files``, and load them (or only the ``given`` ones) as the stack ``shop``."""
    texts = {FILE: files} if isinstance(files, str) else files
    with TemporaryDirectory() as folder, chdir(folder):
        for name, text in texts.items():
            path = Path(name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        project = load_project(
            given or [*texts],
            variables or {},
            name="shop",
            env_files=env_files,
            profiles=profiles,
        )
        return validate_stack(project, "shop")


def load(raw, name):
    """The first document of a file. Raises StackError for any problem."""
    findings = Diagnostics()
    first, *_ = load_all(raw, name, "/", findings)
    if findings.problems:
        raise StackError(findings.problems)
    return first
