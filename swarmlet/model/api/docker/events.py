"""An event of the cluster or of an engine, as a line of ``/events``."""

from swarmlet.model.api_parts import Part, always


class Actor(Part, frozen=True):
    id: str = always("")
    attributes: dict[str, str] | None = always(None)


class ApiEvent(Part, frozen=True):
    type: str = always("")
    action: str = always("")
    actor: Actor = Actor()
    scope: str = always("", name="scope")
    time: int = always(0, name="time")
    time_nano: int = always(0, name="timeNano")
