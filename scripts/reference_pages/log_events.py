"""The page of log events, from the calls that log them and from ``log_meanings.py``."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from scripts.reference_pages.declarations import PACKAGE
from scripts.reference_pages.log_meanings import MEANINGS
from scripts.reference_pages.log_problems import LISTED_AS, Unlisted
from scripts.reference_pages.markdown import Undescribed, code, codes, table
from swarmlet.model.node_faults import Fault, present_faults
from swarmlet.model.problems import ProblemKind, kind_of
from swarmlet.obs.log_format import FORMER_NAMES

_MEANINGS_FILE: Final = "scripts/reference_pages/log_meanings.py"
_PROBLEMS_FILE: Final = "scripts/reference_pages/log_problems.py"
_LOG_CALL: Final = re.compile(r"log\.(debug|info|warning|error|exception)\b")
_ALARMING: Final = frozenset({"warning", "error"})

#: The events of calls whose first argument is no constant, by the source text of the file and of
#: that argument.
_COMPUTED: Final = {
    ("node/certificate.py", "event"): ("clock-not-confirmed", "certificate-not-saved"),
    ("node/manager_role.py", "event"): ("still-a-member", "not-a-member-yet"),
    **{
        ("net/detached/supervisor.py", f"f'{{self._name}}-{ending}'"): (
            f"relay-{ending}",
            f"resolver-{ending}",
        )
        for ending in ("runs", "ended", "not-ready", "not-started")
    },
}


class LogCall(NamedTuple):
    """One call of a logger in the source."""

    event: str
    level: str
    fields: list[str]
    former_name: str


def page() -> Iterator[str]:
    calls = defaultdict[str, list[LogCall]](list)
    for call in _calls():
        calls[call.event].append(call)
    alarms = {event for event in calls if any(c.level in _ALARMING for c in calls[event])}
    _require_same(calls.keys(), MEANINGS.keys(), _MEANINGS_FILE)
    _require_same(alarms, LISTED_AS.keys(), _PROBLEMS_FILE)
    yield "# Log events"
    yield (
        "Each line of a daemon's log (`journalctl -u swarmletd`) has one of these events, with "
        "fields. The [settings](settings.md) `log_level` and `log_format` choose the lines and "
        "their form. A renamed event carries its old name in the field `formerly`. For warnings "
        "and errors, the column `listed` names the [problem](../problems.md) that they lead to if "
        "they last."
    )
    rows = (_row(event, calls[event]) for event in sorted(calls))
    yield table(("event", "level", "meaning", "listed", "fields", "formerly"), rows)


def _require_same(logged: AbstractSet[str], declared: AbstractSet[str], file: str) -> None:
    if missing := sorted(logged - declared):
        raise Undescribed(f"add {', '.join(missing)} to {file}")
    if unused := sorted(declared - logged):
        raise Undescribed(f"remove {', '.join(unused)} from {file}")


def _listed(event: str) -> str:
    match LISTED_AS.get(event):
        case Fault() as fault:
            return code(kind_of(*present_faults({fault: event})))
        case ProblemKind() as kind:
            return code(kind)
        case Unlisted() as reason:
            return reason.value
    return ""


def _row(event: str, calls: list[LogCall]) -> tuple[str, ...]:
    levels = ", ".join(sorted({call.level for call in calls}))
    fields = sorted({field for call in calls for field in call.fields} - {"exc_info"})
    former_name = code(calls[0].former_name)
    return code(event), levels, MEANINGS[event], _listed(event), codes(fields), former_name


def _calls() -> Iterator[LogCall]:
    for path in sorted(PACKAGE.rglob("*.py")):
        source = path.read_text()
        for node in ast.walk(ast.parse(source)) if _LOG_CALL.search(source) else ():
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
                logger = getattr(node.func.value, "id", getattr(node.func.value, "attr", ""))
                if match := _LOG_CALL.fullmatch(f"{logger}.{node.func.attr}"):
                    level = match[1].replace("exception", "error")
                    yield from _read_call(node, level, str(path.relative_to(PACKAGE)))


def _read_call(node: ast.Call, level: str, file: str) -> Iterator[LogCall]:
    first = node.args[0]
    if isinstance(first, ast.Constant):
        texts = [first.value]
    elif not (texts := _COMPUTED.get((file, ast.unparse(first)))):
        raise Undescribed(f"swarmlet/{file}:{node.lineno}: the log event must be a constant")
    for text in texts:
        # The DNS server and the relay use the standard library: "event key=%s key=%d".
        event, *pairs = text.split()
        inline = dict(pair.split("=") for pair in pairs)
        former_name = inline.pop("formerly", FORMER_NAMES.get(event, ""))
        fields = [*inline, *(keyword.arg for keyword in node.keywords if keyword.arg)]
        yield LogCall(event, level, fields, former_name)
