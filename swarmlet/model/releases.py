"""The labels of a canary release, an update in steps (docs/releases.md)."""

import math
import re
from collections.abc import Iterator
from itertools import pairwise
from typing import Final, NamedTuple

from swarmlet.model.https.routes import has_routes
from swarmlet.model.labels import Label, LabelGroup, one_of
from swarmlet.model.prometheus import PROMETHEUS, parse_query
from swarmlet.model.quantities import NANOS, parse_duration, parse_percent, quote_input
from swarmlet.model.serving import readiness_check, rule_of
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.labels import POLICY, is_local_volume, is_managed, is_opted_out

MAX_STEPS: Final = 20
DEFAULT_MAX_ERRORS: Final = 0.05

HEALTH_CHECK_ADVICE: Final = "if it only starts slowly, give it a health check"

#: In a query, these stand for the tasks of each version.
NEW_TASKS: Final = "{{new}}"
OLD_TASKS: Final = "{{old}}"


class ReleaseStep(NamedTuple):
    """A canary step: its percentage of new connections, and its duration in ns (None: manual)."""

    share: int
    duration: int | None


def parse_steps(text: str) -> tuple[ReleaseStep, ...]:
    """Read ``10%:5m,50%:manual,100%``. A last ``100%`` without a time is not in the result."""
    parts = [part.strip() for part in text.split(",", MAX_STEPS)]
    if len(parts) > MAX_STEPS:
        raise ValueError(f"at most {MAX_STEPS} steps are allowed")
    has_end = parts[-1] == "100%"
    steps = tuple(map(_parse_step, parts[:-1] if has_end else parts))
    if not steps:
        raise ValueError("a step with a time is missing; for example 10%:5m,100% or 100%:1h")
    if any(first.share > second.share for first, second in pairwise(steps)):
        raise ValueError("a step cannot have a smaller share than the one before it")
    if not has_end and steps[-1].share != 100:
        raise ValueError("the last step must be 100%")
    return steps


def _parse_step(text: str) -> ReleaseStep:
    match = re.fullmatch(r"(\d{1,2}|100)%: ?(.{1,40})", text, re.ASCII)
    if match is None:
        raise ValueError(
            "a step such as 10%:5m or 10%:manual is wanted, with a whole percentage up to 100, "
            f"not {quote_input(text)}"
        )
    duration = None if match[2] == "manual" else parse_duration(match[2])
    if duration is not None and duration < NANOS:
        raise ValueError(f"a step takes at least 1s, not {quote_input(match[2])}")
    return ReleaseStep(int(match[1]), duration)


class LatencyLimit(NamedTuple):
    """The limit on a new version's p95 latency: the higher of the two fields. 0 means unset."""

    milliseconds: float = 0
    #: A multiple of the old version's 95th percentile.
    factor: float = 0


DEFAULT_MAX_LATENCY: Final = LatencyLimit(1000, 3)


def _parse_latency(text: str) -> LatencyLimit:
    if text.strip() in {"off", "false"}:  # YAML reads a bare off as false
        return LatencyLimit()
    parts = [part.strip() for part in text.split(",", 2)]
    factors = [float(p[:-1]) for p in parts if re.fullmatch(r"\d{1,4}(\.\d{1,4})?x", p, re.ASCII)]
    times = [p for p in parts if re.fullmatch(r"[0-9.]{1,9}(ms|s|m)", p)]
    if len(factors) > 1 or len(times) > 1 or len(factors) + len(times) < len(parts):
        raise ValueError(
            "a time such as 500ms, a factor such as 2x, both (2x,500ms) or off is wanted, "
            f"not {quote_input(text)}"
        )
    limit = LatencyLimit(sum(map(parse_duration, times)) * 1000 / NANOS, sum(factors))
    if times and not 1 <= limit.milliseconds <= 600_000:
        raise ValueError("the time must be between 1ms and 10m")
    if factors and limit.factor <= 1:
        raise ValueError("the factor must be above 1x")
    return limit


def _parse_number(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if not math.isfinite(number):
        raise ValueError(f"a number such as 0.01 is wanted, not {quote_input(text)}")
    return number


STEPS: Final = Label(
    "swarmlet.update.steps",
    parse_steps,
    "--update-steps",
    "STEPS",
    "Shares of traffic for a new version, such as 10%:5m,50%:manual,100%.",
    since="0.2",
)
MAX_ERRORS: Final = Label(
    "swarmlet.update.max-errors",
    parse_percent,
    "--update-max-errors",
    "PERCENT",
    "How far a new version's error rate may exceed the old one's, for requests or connections "
    "(default 5%).",
    since="0.2",
)
MAX_LATENCY: Final = Label(
    "swarmlet.update.max-latency",
    _parse_latency,
    "--update-max-latency",
    "LIMIT",
    "Limit for a new version's 95th-percentile latency: 500ms, 2x (the old one's), or off "
    "(default 3x,1s).",
    since="0.3",
)
QUERY: Final = Label(
    "swarmlet.update.query",
    parse_query,
    "--update-query",
    "PROMQL",
    "Query that judges a new version; {{new}} and {{old}} match the tasks.",
    since="0.2",
)
QUERY_MAX: Final = Label(
    "swarmlet.update.query-max",
    _parse_number,
    "--update-query-max",
    "NUMBER",
    "Highest result of --update-query that passes.",
    since="0.2",
)
PROMOTE: Final = Label(
    "swarmlet.update.promote",
    one_of("next", "full"),
    help="End a release's present step (next), or all steps (full). It is not stored.",
    since="0.2",
)


def max_errors(spec: "ServiceSpec") -> float:
    """The share of failures that a new version may have beyond the old one's; 1 means any."""
    return MAX_ERRORS.get(spec.labels, DEFAULT_MAX_ERRORS)


def _problems(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    if STEPS.name not in spec.labels:
        return
    for reason in _obstacles(spec):
        yield STEPS.name, reason
    for label, needed in ((QUERY, PROMETHEUS), (QUERY, QUERY_MAX), (QUERY_MAX, QUERY)):
        if label.name in spec.labels and needed.name not in spec.labels:
            yield label.name, f"needs the label {needed.name}"
    for placeholder in re.findall(r"\{\{[ .\w]*\}\}", QUERY.get(spec.labels, "")):
        if placeholder not in {NEW_TASKS, OLD_TASKS}:
            yield QUERY.name, f"{NEW_TASKS} or {OLD_TASKS} is wanted, not {placeholder}"


def _obstacles(spec: "ServiceSpec") -> Iterator[str]:
    """The reasons why a service cannot have a canary release, such as ports in host mode."""
    bypass = "bypass the load balancer, which sets the shares"
    if spec.is_job:
        yield "a job has no updates; remove the label"
    if spec.is_dnsrr:
        yield f"clients of endpoint mode dnsrr {bypass}; use mode vip"
    if spec.has_host_ports:
        yield f"ports in mode host {bypass}; use mode ingress"
    if spec.is_in_host_network:
        yield f"clients of network host {bypass}; use an overlay network"
    for mount in spec.task_template.container.mounts:
        writes = not mount.read_only and not is_opted_out(spec.labels)
        if is_local_volume(mount) and (writes or is_managed(spec)):
            yield (
                f"the new version would share volume {mount.source} with the old one, "
                f"or get an empty one on another node; if that does no harm, set {POLICY.name}=none"
            )


def has_health_check(spec: "ServiceSpec") -> bool:
    """Whether the spec has or adjusts a health check. Its image may have one all the same."""
    check = spec.task_template.container.healthcheck
    return check is not None and check.test[:1] != ("NONE",)


def _warnings(spec: "ServiceSpec") -> Iterator[tuple[str, str]]:
    rule, check = rule_of(spec), readiness_check(spec.task_template.container.labels)
    is_held = check or has_health_check(spec) or (rule.listen and rule.declared)
    if STEPS.name in spec.labels and (spec.ports or spec.effective_networks) and not is_held:
        yield (
            STEPS.name,
            (
                "without a health check, here or in the image, new tasks get clients before they "
                "listen, and a good version may be rolled back"
            ),
        )
    if any(MAX_LATENCY.get(spec.labels, LatencyLimit())) and not has_routes(spec):
        yield MAX_LATENCY.name, "has no effect: only the requests of a route are timed"
    for label in (MAX_ERRORS, MAX_LATENCY, QUERY, QUERY_MAX):
        if label.name in spec.labels and STEPS.name not in spec.labels:
            yield label.name, f"has no effect without {STEPS.name}"


GROUP: Final = LabelGroup(
    (STEPS, MAX_ERRORS, MAX_LATENCY, QUERY, QUERY_MAX, PROMOTE), _problems, _warnings
)
