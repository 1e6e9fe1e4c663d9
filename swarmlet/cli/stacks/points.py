"""Says which volumes can return to the time before a deployment, and until when. Pure."""

from collections.abc import Iterator

from swarmlet.model.api.return_points import PointReport
from swarmlet.runtime.clock import format_time


def describe_point(point: PointReport | None, subject: str = "point to return to") -> Iterator[str]:
    if point is None:
        return
    names = ", ".join(point.volumes)
    if point.volumes and point.is_taken:
        yield f"{subject}, until {format_time(point.until)}: {names}"
    elif point.volumes:
        yield f"a {subject} is taken first, as far as that is quick or asked for: {names}"
    for name, reason in point.missing.items():
        yield f"no {subject} for {name}: {reason}"


def describe_loss(stack: str, point: PointReport) -> str:
    """The question before a rollback with data."""
    return (
        f"This stops {stack}, and takes away all that was written to {', '.join(point.volumes)} "
        f"from {format_time(point.at)} until now. The present data is set aside."
    )
