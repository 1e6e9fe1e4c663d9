"""Asks Git about a project's checkout. Without Git or a checkout, nothing is known."""

import os
import subprocess
from pathlib import Path
from typing import Final

from swarmlet.model.origins import Commit

#: Seconds for an answer. A deployment must not hang for what is only a note in its history.
_TIMEOUT: Final = 5.0


def ask_git(folder: str, *words: str) -> str | None:
    """The output of a command; None if it fails."""
    command = ["git", "--no-optional-locks", "-C", folder, *words]
    try:
        done = subprocess.run(  # noqa: S603
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            # A partial clone would ask its server for an unknown commit.
            env={**os.environ, "GIT_NO_LAZY_FETCH": "1", "GIT_TERMINAL_PROMPT": "0"},
            timeout=_TIMEOUT,
            check=True,
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return done.stdout.decode(errors="replace").strip()


def checked_out(folder: str) -> Commit | None:
    real = Path(folder).resolve()
    if not any(os.path.lexists(each / ".git") for each in (real, *real.parents)):
        return None
    line = ask_git(folder, "log", "-1", "--no-show-signature", "--format=%H %ct") or ""
    ident, _, time = line.partition(" ")
    if not time.isdecimal():
        return None
    edits = ask_git(folder, "status", "--porcelain", "--untracked-files=no", "--", ".")
    return Commit(id=ident, time=int(time), is_edited=bool(edits))


def describe_lag(folder: str, own: Commit, running: Commit) -> str:
    """How a commit lags behind the deployed one, such as ``is older than``; else ""."""
    if own.id == running.id:
        return ""
    common = ask_git(folder, "merge-base", own.id, running.id)
    if common == running.id:
        return ""
    if common == own.id or own.time < running.time:
        return "is older than"
    # A pipeline's shallow clone knows no earlier commit, so only the times can tell.
    is_whole = ask_git(folder, "rev-parse", "--is-shallow-repository") == "false"
    return "does not contain" if is_whole else ""
