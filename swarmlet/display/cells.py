"""The cells that the command line, the dashboard and the web page have in common. Pure."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.model.specs import ServiceSpec

#: The states in which a task will never run again, as the API names them. They are spelled out,
#: because ``TaskState`` would make every list import all stored objects.
ENDED: Final = frozenset({"complete", "shutdown", "failed", "rejected", "remove", "orphaned"})
#: The states of an update that is in progress.
UPDATING: Final = frozenset({"updating", "rollback_started"})
#: The states of a paused update, each with the operation that was paused.
HALTED: Final = {"paused": "update", "rollback_paused": "rollback"}

#: Bars in eighths of a cell's height; the first is for zero.
LEVELS: Final = " ▁▂▃▄▅▆▇█"


class Span(NamedTuple):
    """A piece of text with the name of its style in :mod:`swarmlet.tui.theme`, such as ``good``."""

    text: str
    style: str = ""


NO_VALUE: Final = Span("–", "dim")


def chart(values: Sequence[float], top: float, height: int) -> list[str]:
    """The lines of a bar chart with one column per value, scaled to ``top``; top line first."""
    steps = len(LEVELS) - 1
    eighths = [
        min(steps * height, max(1, round(steps * height * value / top))) if value > 0 < top else 0
        for value in values
    ]
    return [
        "".join(LEVELS[min(steps, max(0, level - steps * row))] for level in eighths)
        for row in reversed(range(height))
    ]


def sparkline(values: Sequence[float], top: float) -> str:
    """A chart of one line. Any positive value is visible."""
    return chart(values, top, 1)[0]


def mode_of(spec: ServiceSpec) -> str:
    """A service's mode as flags and filters spell it, such as ``global-job``."""
    kind = "global" if spec.is_global else "replicated"
    return f"{kind}-job" if spec.is_job else kind


def format_mode(mode: str) -> str:
    """A mode as lists show it: ``global job``."""
    return mode.replace("-", " ")


def short_image(name: str) -> str:
    """An image's name without its digest."""
    return name.partition("@sha256:")[0]


def abbreviate_image_id(image: str) -> str:
    """An image's ID with the twelve digits that Docker shows. A name stays as it is."""
    digits = image.removeprefix("sha256:")
    return image if digits == image else f"sha256:{digits[:12]}"


def format_labels(labels: Mapping[str, str], separator: str = ", ") -> str:
    return separator.join(f"{key}={value}" for key, value in sorted(labels.items()))
