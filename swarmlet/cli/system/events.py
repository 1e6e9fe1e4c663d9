"""``events``: what happens in the cluster, as it happens."""

import datetime as dt
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FORMAT, FilterValues, filter_option
from swarmlet.cli.common.output import print_each
from swarmlet.cli.common.times import period_query
from swarmlet.client.api import encode_filters
from swarmlet.client.typed import decode
from swarmlet.display.cells import format_labels
from swarmlet.model.api.docker.events import ApiEvent
from swarmlet.runtime.plain_text import one_line

FILTERS: Final = (
    "type", "event", "scope", "label", "node", "service", "secret", "config", "network",
    "container", "image", "volume", "plugin", "daemon",
)  # fmt: skip


@click.command(
    epilog=example(
        "swarmlet events --since 1h -f type=service",
        "swarmlet events -f type=node --format '{{.Action}} {{.Actor.Attributes.name}}'",
    )
)
@click.option(
    "--since", default="", metavar="TIME", help="Show events since this time: 10m (ago), or a date."
)
@click.option("--until", default="", metavar="TIME", help="Show events until this time, then end.")
@filter_option(*FILTERS)
@FORMAT
@pass_app
def events(app: App, since: str, until: str, wanted: FilterValues) -> None:
    """Show events as they happen: of the cluster, and of containers on this node."""
    stream = app.client.stream_json(
        "/events", encode_filters(**wanted) | period_query(since, until)
    )
    if app.style != "table":
        print_each(app, stream)
        return
    for event in stream:
        app.out(one_line(format_event(decode(event, ApiEvent))))


def format_event(event: ApiEvent) -> str:
    """Format an event as Docker does: time, type, action, ID and attributes."""
    attributes = format_labels(event.actor.attributes or {})
    seconds, nanos = divmod(event.time_nano, 1_000_000_000)
    when = dt.datetime.fromtimestamp(seconds, dt.UTC).astimezone().isoformat()
    zone = when[19:].replace("+00:00", "Z")
    head = f"{when[:19]}.{nanos:09}{zone} {event.type} {event.action} {event.actor.id}"
    return f"{head} ({attributes})" if attributes else head
