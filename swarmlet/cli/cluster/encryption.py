"""``update --encrypt``: turns the encryption of traffic between nodes on or off, in stages."""

from collections.abc import Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.diagnostics import ChecksFailed, check_networks, list_check_targets
from swarmlet.errors import FailedPrecondition
from swarmlet.host.core.network_checks import CONTROL, ENCRYPTED, PROBLEM, TUNNEL, CheckResult
from swarmlet.model.encryption import LABEL, Encryption, encryption_of
from swarmlet.model.paths import name_some

#: Attempts to check new tunnels; a failing one takes about 4 s. Handshakes that both ends begin at
#: once undo each other, and WireGuard repeats them only after 5 s, when they may cross again.
TRIES: Final = 6

#: Seconds for a stage to reach the nodes: the leader may batch changes for that long.
_SPREAD: Final = 2.0


def require_support(app: App) -> None:
    """Refuse an older daemon, which would store the setting but encrypt nothing."""
    if "Reach" not in (app.client.find("/swarmlet/host") or {}):
        raise FailedPrecondition(
            "this swarmletd is an older release, which cannot encrypt all traffic",
            advice="upgrade all nodes, and restart swarmletd",
        )


def set_encryption(app: App, *, enabled: bool) -> None:
    """Turn encryption on or off, stage by stage. Raises ChecksFailed if tunnels do not work."""
    if enabled:
        require_support(app)
    first = stage = encryption_of(app.client.get("/swarm")["Spec"].get("Labels") or {})
    goal = Encryption.ON if enabled else Encryption.OFF
    while stage is not goal:
        if enabled and stage is Encryption.RECEIVE and (failures := _failing_tunnels(app)):
            if first is Encryption.OFF:
                _set_stage(app, first)
            raise ChecksFailed(
                f"traffic is not encrypted: {failures[0].where}: {failures[0].detail}",
                why="tunnels must work between all nodes before they are used",
                advice=failures[0].fix,
            )
        stage = Encryption(stage + (1 if enabled else -1))
        _set_stage(app, stage)
        app.sleep(_SPREAD)
    if not enabled:
        app.note("Traffic between nodes is encrypted only in encrypted networks, and behind NAT.")
        return
    if down := [node.name for node in list_check_targets(app) if not node.up]:
        app.warn(
            f"encryption is on, but not tried on nodes that are down: {name_some(down)}; until "
            "swarmletd runs there, they may send unencrypted packets, which the others refuse"
        )
    if failures := _failing_tunnels(app):
        app.warn(f"encryption is on, but {failures[0].where}: {failures[0].detail}")
    elif not down:
        app.note("All traffic between nodes is encrypted.")


def _set_stage(app: App, stage: Encryption) -> None:
    swarm = app.client.get("/swarm")
    spec = swarm["Spec"]
    spec["Labels"] = (spec.get("Labels") or {}) | {LABEL.name: stage.text}
    app.update_cluster(swarm)


def _failing_tunnels(app: App) -> Sequence[CheckResult]:
    """Return the failed checks of tunnels, and of nodes that are up but do not answer."""
    failures: list[CheckResult] = []
    for _ in range(TRIES):
        nodes = [node for node in list_check_targets(app) if node.up or node.heard]
        names = {node.name for node in nodes}
        failures = [
            finding
            for finding in check_networks(app, nodes)
            if finding.result == PROBLEM
            if finding.check in {ENCRYPTED, TUNNEL}
            or (finding.check == CONTROL and finding.where in names)
        ]
        if not failures:
            break
    return failures
