"""Fetches and prints the cluster's risks, and records which ones the user accepts."""

import shlex
from collections.abc import Collection, Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.cli.common.polling import retry_on_conflict
from swarmlet.client.system import get_editable_swarm, write_swarm
from swarmlet.client.typed import ask, find
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model.access import stack_patterns
from swarmlet.model.api.risks import LIST_RISKS
from swarmlet.model.paths import name_first
from swarmlet.model.risks import ACCEPTED, Risk, RiskKind, acceptance_entry, accepting_selectors
from swarmlet.runtime import console
from swarmlet.runtime.plain_text import one_line

#: The most stacks that are named for one kind of risk.
_NAMED: Final = 3


def print_risks(app: App) -> None:
    """Print the unaccepted risks in one line. Raises nothing: they change no exit status.

    They go to stderr, because scripts compare the output of ``status`` with "No problems."
    """
    try:
        listed = [] if manager_lacks(app, LIST_RISKS) else ask(app.client, LIST_RISKS)
    except SwarmletError as error:
        app.warn(f"the risks were not checked: {error.message}")
        return
    if risks := [risk for risk in listed if not risk.is_accepted]:
        text = f": {_summary(risks)}; for details and fixes: swarmlet doctor --only risks"
        app.note(console.join(app.colorize("risks", "yellow", err=True), one_line(text)))


def warn_of_lockouts(app: App) -> None:
    """Warn of stacks that their deployers cannot deploy, after a change of the nodes' roles.

    Raises nothing: the change is made, and the node that answers may be a worker now.
    """
    try:
        risks = find(app.client, LIST_RISKS) or []
    except SwarmletError:
        others = [address for address in app.addresses if address != app.path]
        if others:
            app.use_only(others)
            warn_of_lockouts(app)
        else:
            app.note("to see whether this locks any deployer out, run swarmlet status on a manager")
        return
    for risk in risks:
        if risk.kind == RiskKind.LOCKED_OUT and not risk.is_accepted:
            app.warn(f"{risk.title}; {risk.advice}")


def _summary(risks: Sequence[Risk]) -> str:
    """List the kinds of these risks in a line, with the stacks if only stacks are affected."""
    parts = []
    for kind in dict.fromkeys(risk.kind for risk in risks):
        stacks = [risk.stack for risk in risks if risk.kind == kind]
        parts.append(f"{kind} ({name_first(stacks, _NAMED)})" if all(stacks) else kind)
    return ", ".join(parts)


def undo_command(kind: str, selector: str) -> str:
    command = f"swarmlet status --unaccept {kind}"
    return f"{command} --stack {shlex.quote(selector)}" if selector else command


def _without(entries: frozenset[str], kind: str, selector: str) -> frozenset[str]:
    """The accepted risks that remain after ``--unaccept`` for ``selector`` ("": all stacks)."""
    for wider in accepting_selectors(entries, kind, selector):
        if wider != selector:
            raise FailedPrecondition(
                f"{kind} is accepted for {wider or 'the whole cluster'}, not for {selector} alone",
                advice=f"run {undo_command(kind, wider)}, then accept it for the other stacks",
            )

    def is_undone(entry: str) -> bool:
        entry_kind, _, stacks = entry.partition(":")
        return entry_kind == kind and (not selector or stack_patterns.includes(selector, stacks))

    return frozenset(entry for entry in entries if not is_undone(entry))


def change_accepted(
    app: App, add: Collection[str], remove: Collection[str], selectors: Collection[str]
) -> None:
    """Change which risks are accepted for these stacks or patterns; "" means all."""

    def write() -> None:
        swarm = get_editable_swarm(app.client)
        labels = swarm.details.spec.labels
        entries = ACCEPTED.get(labels, frozenset())
        for selector in selectors:
            entries |= {acceptance_entry(kind, selector) for kind in add}
            for kind in remove:
                entries = _without(entries, kind, selector)
        # The label stays if it is empty: a manager keeps its value when a spec comes without it.
        swarm.spec_json["Labels"] = labels | {ACCEPTED.name: ",".join(sorted(entries))}
        write_swarm(app.client, swarm)

    retry_on_conflict(write)
