"""Chooses a shell that runs all parts of a user's command, and notices if any of them fails.

A plain ``sh -c`` reports only the last part: ``pg_dump | gzip`` would succeed without a dump. With
``-e``, ``lock; pg_dump; unlock`` would leave the application locked.
"""

import re
import shlex
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

#: The status of a watched command that has ended well, though a part of it has failed.
_PART_FAILED: Final = 113

#: It runs the command in ``$1``. A signal reports a failure, since a variable would not outlast a
#: subshell, ``exit`` or ``exec``. URG harms no process that has taken the ID of this one.
_WATCHER: Final = f"""\
trap 'verdict={_PART_FAILED}' URG
verdict=0
(
set -E
trap '[ "${{is_tidying-}}" ] || kill -URG $$; is_tidying=' ERR
%s
eval "set --; $1"
)
status=$?
case $status in 0) exit $verdict ;; {_PART_FAILED}) exit 1 ;; *) exit $status ;; esac"""

#: These often fail in a command that works: ``rm old.sql`` at first, ``mkdir dumps`` ever after.
_TIDYING: Final = ("rm", "rmdir", "mkdir")

_TIDYING_FUNCTION: Final = (
    '{0}() {{ command {0} "$@" || {{ set -- $?; is_tidying=1; return $1; }}; }}'
)

#: ``ls *.sql | xargs rm && pg_dump`` must make the first dump, though ``ls`` finds nothing.
_LISTING_FUNCTION: Final = 'ls() { command ls "$@" || :; }'

_UNPIPED_LISTING: Final = re.compile(r"\bls\b(?!([^;&|\n]|>&)*\|(?!\|))")

#: The ``sh`` of Debian and Ubuntu has no ERR trap, but their images have bash. These options keep
#: what that ``sh`` does with ``echo`` and with braces.
_BASH: Final = ("bash", "-O", "xpg_echo", "+B")

_SEVERAL_PARTS: Final = re.compile(r"[;|\n`]|\$\(")

_PIPE: Final = re.compile(r"(?<!\|)\|(?!\|)")

#: Under pipefail, such a pipe fails when nothing is wrong, and an ``if`` takes the other branch.
_FILTER: Final = re.compile(_PIPE.pattern + r"\s*(head\b|[ef]?grep\b(?! +-\w*v))")

#: A pipe that another shell runs, as in ``su postgres -c "pg_dump | gzip"``.
_INNER_PIPE: Final = re.compile(r"""\b(sh|bash|su)\b[^|;\n]* -\w*c +["'][^"']*?""" + _PIPE.pattern)

#: Several parts that may run in a subshell, where BusyBox drops the ERR trap.
_GROUP: Final = re.compile(r"(\(|\{\s)[^)}]*[;\n]\s*[^\s)}]|\bdone\s*" + _PIPE.pattern)

_PARTS_UNCHECKED: Final = (
    "the image has no shell that notices a failure before a pipe (|) or a semicolon; "
    "join the command's parts with &&, and write to a file in place of a pipe"
)
_FILTER_UNCHECKED: Final = (
    "a failure before a pipe (|) is overlooked, since the command pipes into head or grep"
)
_INNER_PIPE_UNCHECKED: Final = (
    "the command's inner shell overlooks a failure before its pipe (|); "
    "move the pipe out of the quotes, or set pipefail there"
)
_GROUP_UNCHECKED: Final = (
    "the image's shell may overlook a failure inside brackets or a piped loop; "
    "begin the command with set -e"
)


class Shell(NamedTuple):
    """The shell that runs a user's command, and warnings about failures that it cannot detect."""

    argv: tuple[str, ...] = ("sh", "-c")
    warnings: tuple[str, ...] = ()
    is_watching: bool = False

    def is_partial_failure(self, status: int | None) -> bool:
        """Whether a command has ended well, though a part of it has failed."""
        return self.is_watching and status == _PART_FAILED


async def choose_shell(
    command: str, run: Callable[[Sequence[str]], Awaitable[int | None]]
) -> Shell:
    """Find a shell and options with which a backup command fails if any of its parts does.

    ``run`` runs a program in the command's container, and returns its exit status.
    """

    async def works(*argv: str) -> bool:
        # Through sh: engines differ in how they report a program that does not exist.
        return await run(("sh", "-c", shlex.join(argv))) == 0

    if not _SEVERAL_PARTS.search(command.strip()):
        return Shell()
    options: tuple[str, ...] = ("-o", "pipefail")
    warnings = []
    if "pipefail" not in command:
        if _FILTER.search(command):
            options = ()
            warnings.append(_FILTER_UNCHECKED)
        if _INNER_PIPE.search(command):
            warnings.append(_INNER_PIPE_UNCHECKED)
    for shell in (("sh",), _BASH):
        if await works(*shell, *options, "-c", "set -E && trap : ERR"):
            if shell != _BASH and _GROUP.search(command) and "set -e" not in command:
                warnings.append(_GROUP_UNCHECKED)
            argv = (*shell, *options, "-c", _watcher(command), "sh")
            return Shell(argv, tuple(warnings), is_watching=True)
    if not await works("sh", *options, "-c", ":"):  # an older BusyBox has at least pipefail
        options = ()
    return Shell(("sh", *options, "-c"), (_PARTS_UNCHECKED,))


def _watcher(command: str) -> str:
    # In a condition, a failure does not reach the trap, so the next one would be taken for it.
    condition = r"(\b(if|elif|while|until)|!)\s+{0}\b|\b{0}\b[^;\n]*(&&|\|\|)"
    names = (name for name in _TIDYING if not re.search(condition.format(name), command))
    functions = list(map(_TIDYING_FUNCTION.format, names))
    if not _UNPIPED_LISTING.search(command):
        functions.append(_LISTING_FUNCTION)
    return _WATCHER % "\n".join(functions)
