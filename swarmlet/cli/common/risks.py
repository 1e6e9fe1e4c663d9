"""Fetches the cluster's risks, prints them, and accepts them."""

from collections.abc import Collection

from swarmlet.cli.app import App
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.cli.common.polling import retry_on_conflict
from swarmlet.client.system import get_editable_swarm, write_swarm
from swarmlet.client.typed import ask
from swarmlet.errors import SwarmletError
from swarmlet.model.api.risks import LIST_RISKS
from swarmlet.model.risks import ACCEPTED, MAX_SHOWN
from swarmlet.runtime import console
from swarmlet.runtime.plain_text import one_line


def print_risks(app: App) -> None:
    """Print the risks that nobody has accepted. Raises nothing: they change no exit status.

    They go to stderr, because scripts compare the output of ``status`` with "No problems."
    """
    try:
        listed = [] if manager_lacks(app, LIST_RISKS) else ask(app.client, LIST_RISKS)
    except SwarmletError as error:
        app.warn(f"the risks were not checked: {error.message}")
        return
    risks = [risk for risk in listed if not risk.is_accepted]
    for number, risk in enumerate(risks[:MAX_SHOWN], 1):
        text = f": {risk.title}; fix: {risk.advice}"
        if risk.acceptance:
            text += f"; or: {risk.acceptance}"
        if number == MAX_SHOWN < len(risks):
            text += f"; {len(risks) - MAX_SHOWN} more in: swarmlet doctor --only risks"
        app.note(console.join(app.colorize("risk", "yellow", err=True), one_line(text)))


def change_accepted(app: App, add: Collection[str], remove: Collection[str]) -> None:
    """Change the kinds of risks that the cluster has accepted, and keep the others."""

    def write() -> None:
        swarm = get_editable_swarm(app.client)
        labels = swarm.details.spec.labels
        kinds = ACCEPTED.get(labels, frozenset()).union(add).difference(remove)
        # The label stays if it is empty: a manager keeps its value when a spec comes without it.
        swarm.spec_json["Labels"] = labels | {ACCEPTED.name: ",".join(sorted(kinds))}
        write_swarm(app.client, swarm)

    retry_on_conflict(write)
