"""Decides what a node reports to managers about a failing health check, and when. Pure.

Each report is a write to the cluster's log. So a failure is reported at once, but a check that
keeps failing with changing output, or that flaps, is reported rarely.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.engine.core.convert import Container, HealthCheckResult
from swarmlet.runtime.clock import SECOND, Instant, Nanos, Seconds
from swarmlet.runtime.plain_text import one_line, remove_escape_sequences

# --- the text -----------------------------------------------------------------------------------

#: Characters kept of the output's last line. Earlier lines are added up to ``SHORT`` in total.
LONGEST: Final = 300
SHORT: Final = 80

MASK: Final = "***"
#: Shorter values are not masked: they occur in any text.
_SHORTEST_SECRET: Final = 4
_SECRET_NAME: Final = re.compile(
    r"PASSWORD|SECRET|(?:PASS(?:WD|PHRASE)?|_PWD|TOKEN|KEY|CREDENTIALS?)$", re.IGNORECASE
)
_URL_PASSWORD: Final = re.compile(r"(://[^\s/:@]*:)([^\s/@]+)(?=@)")
#: ``NAME=value``, ``name: value`` or ``"name": "value"`` in a secret.
_SETTING: Final = re.compile(r"""(?<![\w-])([\w-]+)["']?\s?[=:]\s*["']?([^\s"',]+)""")


def describe_failure(
    result: HealthCheckResult, secrets: Iterable[str] | None, kind: str = "health"
) -> str:
    """A failed check in one line. Its output is withheld if the task's ``secrets`` are unknown."""
    head = f"{kind} check failed"
    if result.exit_code > 0:  # else the output says that it timed out or could not start
        head += f" (exit code {result.exit_code})"
    return with_output(head, result.output, secrets)


def with_output(head: str, output: str, secrets: Iterable[str] | None) -> str:
    """A failure's message, followed by the last lines of the command's output.

    The lines are withheld if the ``secrets`` to mask in them are unknown.
    """
    if secrets is None:
        return head
    output = _last_lines(_mask(remove_escape_sequences(output), secrets))
    return f"{head}: {output}" if output else f"{head} without output"


def secret_variables(env: Iterable[str]) -> Iterator[str]:
    """The values of those variables whose names suggest a secret, and passwords in URLs."""
    for name, _, value in (entry.partition("=") for entry in env):
        if _SECRET_NAME.search(name) and not name.endswith("_FILE"):
            yield value
        yield from (password for _, password in _URL_PASSWORD.findall(value))


def _mask(output: str, secrets: Iterable[str]) -> str:
    """Mask each line of each secret in a check's output, even if truncated at the end."""
    lines = {line.strip() for secret in secrets for line in secret.splitlines()}
    # A secret may be a whole file of settings, of which a program prints only the password.
    settings = ["=".join(setting) for line in lines for setting in _SETTING.findall(line)]
    values = lines.union(secret_variables(settings))
    # Longest first, or masking a short secret inside a long one would leave the rest readable.
    masked = sorted((v for v in values if len(v) >= _SHORTEST_SECRET), key=len, reverse=True)
    for value in masked:
        output = output.replace(value, MASK)
    # The engine cuts a long output, and may leave the beginning of a secret at its end.
    text = output.removesuffix("...")
    for value in masked:
        start = _start_of_cut_value(text, value)
        if start >= 0:
            text = text[:start] + MASK
            output = text
    return _URL_PASSWORD.sub(rf"\1{MASK}", output)


def _start_of_cut_value(text: str, value: str) -> int:
    """The index of a secret value that is cut off by the end of the text; -1 if none is."""
    head = value[:_SHORTEST_SECRET]
    start = text.find(head, max(0, len(text) - len(value)))
    while start >= 0 and not value.startswith(text[start:]):
        start = text.find(head, start + 1)
    return start


def _last_lines(output: str) -> str:
    squeezed = (" ".join(one_line(line).split()) for line in output.splitlines())
    lines = [line for line in squeezed if line]
    text = lines.pop() if lines else ""
    if len(text) > LONGEST:
        return f"{text[: LONGEST // 2]}…{text[-LONGEST // 2 :]}"
    for line in reversed(lines):
        longer = f"{line} / {text}"
        if len(longer) > SHORT:
            break
        text = longer
    return text


# --- when it is reported ------------------------------------------------------------------------

#: The least time before a report's text is replaced: the first time, the second, and so on.
_REWORD_AFTER: Final = tuple(Nanos(n * SECOND) for n in (10, 60, 300, 900))

#: A check flaps when it begins to fail so often, each time within ``_FORGOTTEN_AFTER`` of its last
#: failure. Its report then stays until it has passed for ``_STABLE_AFTER``.
_FLAPPING: Final = 3
_FORGOTTEN_AFTER: Final = Nanos(600 * SECOND)
_STABLE_AFTER: Final = Nanos(120 * SECOND)


class CheckReport(msgspec.Struct, frozen=True, kw_only=True):
    """The reported state of a task's health check; ``text`` is "" unless the check fails."""

    text: str = ""
    reported_at: Instant = Instant(0)
    failed_at: Instant = Instant(0)
    #: How often the text was replaced during this failure, and how often a failure began.
    rewordings: int = 0
    onsets: int = 0
    #: The text is from the check that made the container unhealthy.
    is_verdict: bool = False


def next_report(
    report: CheckReport, container: Container, describe: Callable[[HealthCheckResult], str]
) -> CheckReport:
    """Update the report about a container's health checks with the latest result."""
    result = container.last_check
    if container.health == "unhealthy":
        # Checks go on while it is stopped, and then fail only because of that. Their output would
        # replace the real cause.
        if report.is_verdict or result is None or result.passed:
            return report
        return replace(report, text=describe(result), is_verdict=True)
    if not container.running:
        # A verdict stays, as the reason of the task's end. Any other failure is dropped, or a
        # program that exits by itself would be blamed on its check.
        return report if report.is_verdict else CheckReport()
    if result is None or report.is_verdict:
        return CheckReport()  # a new process, which must not inherit the failures of the last
    if result.passed:
        return _after_pass(report, result.ended_at)
    return _after_failure(report, result, describe)


def _after_pass(report: CheckReport, now: Instant) -> CheckReport:
    has_just_failed = 0 <= now - report.failed_at < _STABLE_AFTER
    if report.onsets >= _FLAPPING and has_just_failed:
        return report  # or a check that flaps would write to the log at each turn
    return replace(report, text="")


def _after_failure(
    report: CheckReport, result: HealthCheckResult, describe: Callable[[HealthCheckResult], str]
) -> CheckReport:
    now = result.ended_at
    if not report.text:
        # Old failures are forgotten, or a check that fails once a day would count as flapping.
        onsets = report.onsets if now - report.failed_at < _FORGOTTEN_AFTER else 0
        return CheckReport(text=describe(result), reported_at=now, failed_at=now, onsets=onsets + 1)
    report = replace(report, failed_at=now)
    # An output with a timestamp differs each time, and each new text is a write to the log.
    pause = _REWORD_AFTER[min(report.rewordings, len(_REWORD_AFTER) - 1)]
    if now - report.reported_at < pause:
        return report
    text = describe(result)
    if text == report.text:
        return report
    return replace(report, text=text, reported_at=now, rewordings=report.rewordings + 1)


# --- when to inspect ----------------------------------------------------------------------------
# Engines send an event only when the health changes, and none for a check that cannot start.

#: The least time between inspections, and the time for the engine to run and record a check.
_SHORTEST_WAIT: Final = SECOND
_MARGIN: Final = SECOND // 2


def seconds_to_next_result(container: Container, now: Instant) -> Seconds:
    """Seconds to wait for the next health check result; the wait grows once a result is late."""
    check = container.check
    last = container.last_check
    assert check is not None
    interval = check.interval
    if container.health == "starting" and now - container.started_at < check.start_period:
        interval = min(interval, check.start_interval)
    due_at = (last.ended_at if last else container.started_at) + interval + _MARGIN
    return Seconds(max(_SHORTEST_WAIT, min(abs(due_at - now), interval + _MARGIN)) / SECOND)
