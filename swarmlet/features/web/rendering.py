"""Renders the templates. Every value is escaped, and rendering takes a bounded share of time."""

import shlex
from typing import Final

import jinja2
import trio

from swarmlet.display import amounts, changes, disks, times
from swarmlet.display.cells import format_mode
from swarmlet.display.cluster import ClusterModel, problems_of
from swarmlet.display.resources import (
    events,
    nodes,
    problems,
    routes,
    services,
    stacks,
    tasks,
    volumes,
    work,
)
from swarmlet.display.table import ListScope
from swarmlet.features.web.core import charts, facts
from swarmlet.features.web.core.places import LOG_PERIODS, PagePlace, link
from swarmlet.model.access.roles import Caller
from swarmlet.model.dashboard import image_version
from swarmlet.runtime.plain_text import escape_controls, shown_text

#: After rendering for one second, the renderer pauses for this many.
_PAUSE_FACTOR: Final = 3

#: The most characters of one value on the page.
_VALUE_CHARS: Final = 4000


def _finalize(value: object) -> object:
    """Shorten users' text and spell its control characters. Jinja escapes the result."""
    if type(value) is not str:  # the output of a macro is markup
        return value
    return escape_controls(f"{value[:_VALUE_CHARS]} …" if len(value) > _VALUE_CHARS else value)


class PageRenderer:
    """Renders for all tabs of a manager, one at a time."""

    def __init__(self) -> None:
        self._environment = jinja2.Environment(
            loader=jinja2.PackageLoader("swarmlet.features.web"),
            autoescape=True,
            undefined=jinja2.StrictUndefined,
            finalize=_finalize,
            trim_blocks=True,
            lstrip_blocks=True,
            auto_reload=False,
        )
        vars(self._environment)["globals"].update(
            amounts=amounts, changes=changes, charts=charts, facts=facts, nodes=nodes,
            events=events, problems=problems, problems_of=problems_of, volumes=volumes,
            shown_text=shown_text, format_mode=format_mode, times=times, disks=disks,
            routes=routes, services=services, stacks=stacks, tasks=tasks, work=work, link=link,
            scope=ListScope, image_version=image_version, shell=shlex.join, periods=LOG_PERIODS,
        )  # fmt: skip
        self._lock = trio.StrictFIFOLock()
        self._resume_at = float("-inf")

    async def render(self, template: str, /, **values: object) -> str:
        """Render a template, after a pause proportional to the duration of the last render."""
        async with self._lock:
            await trio.sleep_until(self._resume_at)
            compiled = self._environment.get_template(f"{template}.html")
            started_at = trio.current_time()
            html = compiled.render(values)
            now = trio.current_time()
            self._resume_at = now + _PAUSE_FACTOR * (now - started_at)
            return html

    async def render_view(
        self, place: PagePlace, cluster: ClusterModel, caller: Caller, **values: object
    ) -> str:
        return await self.render(place.view, place=place, cluster=cluster, caller=caller, **values)
