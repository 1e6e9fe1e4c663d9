"""``update --encrypt``: has the leader turn the encryption of all traffic on or off."""

from collections.abc import Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.following import follow_work
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.cli.diagnostics import ChecksFailed, check_networks, list_check_targets
from swarmlet.cli.errors import CliError
from swarmlet.client.system import get_editable_swarm, get_swarm, write_swarm
from swarmlet.client.typed import ask_if_supported
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.host.core.network_checks import TUNNEL_TRIES, CheckResult, tunnel_failures
from swarmlet.model.api.encryption import CHANGE, EncryptionRequest
from swarmlet.model.api.work import Work, WorkState
from swarmlet.model.encryption import LABEL, Encryption, encryption_of
from swarmlet.model.encryption_changes import SPREAD
from swarmlet.model.paths import name_some

_GOES_ON: Final = "the change goes on in the cluster; follow it: swarmlet work follow encryption"


def require_support(app: App) -> None:
    """Refuse an older daemon, which would store the setting but encrypt nothing."""
    if manager_lacks(app, LABEL):
        raise FailedPrecondition(
            "this swarmletd is an older release, which cannot encrypt all traffic",
            advice="upgrade all nodes, and restart swarmletd",
        )


def set_encryption(app: App, *, enabled: bool) -> None:
    """Turn encryption on or off, and wait for that. Raises ChecksFailed if tunnels do not work."""
    if enabled:
        require_support(app)
    goal = Encryption.ON if enabled else Encryption.OFF
    work = ask_if_supported(app.client, CHANGE, EncryptionRequest(enabled=enabled))
    if work is None:
        _step_for_older_managers(app, goal)
    else:
        _watch(app, work)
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


def _watch(app: App, work: Work) -> None:
    try:
        ended = follow_work(app, work)
    except KeyboardInterrupt:
        app.warn(_GOES_ON)
        raise
    except SwarmletError as error:
        error.outcome = _GOES_ON
        raise
    if ended.state == WorkState.SUCCEEDED:
        return
    if not ended.was_overtaken:
        raise _not_encrypted(ended.details, ended.advice)
    raise CliError(
        "somebody else has changed the encryption meanwhile", advice="swarmlet audit shows who"
    )


def _not_encrypted(reason: str, advice: str) -> ChecksFailed:
    return ChecksFailed(
        f"traffic is not encrypted: {reason}",
        why="tunnels must work between all nodes before they are used",
        advice=advice,
    )


def _step_for_older_managers(app: App, goal: Encryption) -> None:
    first = stage = encryption_of(get_swarm(app.client).spec.labels)
    while stage is not goal:
        begins_to_send = goal is Encryption.ON and stage is Encryption.RECEIVE
        if begins_to_send and (failures := _failing_tunnels(app)):
            if first is Encryption.OFF:
                _set_stage(app, first)
            raise _not_encrypted(f"{failures[0].where}: {failures[0].detail}", failures[0].fix)
        stage = stage.towards(goal)
        _set_stage(app, stage)
        app.sleep(SPREAD)


def _set_stage(app: App, stage: Encryption) -> None:
    swarm = get_editable_swarm(app.client)
    swarm.spec_json["Labels"] = swarm.details.spec.labels | {LABEL.name: stage.text}
    write_swarm(app.client, swarm)


def _failing_tunnels(app: App) -> Sequence[CheckResult]:
    """Return the failed checks of tunnels, and of nodes that are up but do not answer."""
    failures: list[CheckResult] = []
    for _ in range(TUNNEL_TRIES):
        nodes = [node for node in list_check_targets(app) if node.up or node.heard]
        failures = tunnel_failures(nodes, check_networks(app, nodes))
        if not failures:
            break
    return failures
