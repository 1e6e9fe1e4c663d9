"""Decides the stages by which the leader turns the encryption of all traffic on or off."""

from msgspec.structs import replace

from swarmlet.control.connectivity import require_encryptable
from swarmlet.control.forwarding import cluster_encryption
from swarmlet.errors import FailedPrecondition
from swarmlet.model.encryption import Encryption
from swarmlet.model.encryption_changes import EncryptionChange
from swarmlet.model.objects import Author
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import PutEncryptionChange
from swarmlet.state.encryption import latest_change
from swarmlet.state.store import StoreView


def begin_change(
    view: StoreView, goal: Encryption, author: Author, now: Instant
) -> PutEncryptionChange | None:
    """The command that starts turning encryption on or off; None if that is under way.

    A change in the other direction is reversed. Raises FailedPrecondition.
    """
    last = latest_change(view)
    is_under_way = last is not None and last.is_open
    if last and is_under_way and last.goal is goal and not _is_overtaken(view, last):
        return None
    require_encryptable(view, goal)
    stage = cluster_encryption(view)
    change = EncryptionChange(goal=goal, stage=stage, author=author, began_at=now)
    is_done = stage is goal and not is_under_way
    return _put(view, replace(change, ended_at=now) if is_done else change)


def needs_tunnel_check(view: StoreView, change: EncryptionChange) -> bool:
    """Whether the next stage sends through tunnels. If they were broken, all traffic would stop."""
    return change.goal is Encryption.ON and cluster_encryption(view) is Encryption.RECEIVE


def advance(view: StoreView, change: EncryptionChange, now: Instant) -> PutEncryptionChange:
    """The next step of an open change, once the present stage has reached the nodes."""
    stage = cluster_encryption(view)
    if _is_overtaken(view, change):
        return _put(view, replace(change, stage=stage, ended_at=now, is_overtaken=True))
    if stage is change.goal:
        return _put(view, replace(change, stage=stage, ended_at=now))
    following = stage.towards(change.goal)
    try:
        require_encryptable(view, following)  # a node without WireGuard may have joined since
    except FailedPrecondition as error:
        return give_up(view, change, error.message, error.advice, now)
    return _put(view, replace(change, stage=following))


def give_up(
    view: StoreView, change: EncryptionChange, failure: str, advice: str, now: Instant
) -> PutEncryptionChange:
    """End a failed change of the cluster's encryption. Encrypted traffic stays encrypted."""
    stage = cluster_encryption(view)
    if stage is Encryption.RECEIVE:
        stage = Encryption.OFF
    return _put(view, replace(change, stage=stage, ended_at=now, failure=failure, advice=advice))


def _is_overtaken(view: StoreView, change: EncryptionChange) -> bool:
    """Whether somebody else has moved the cluster's stage away from this change's goal.

    A command before 0.6 sets the stages itself. If both went on, stages would be skipped.
    """
    return abs(change.goal - cluster_encryption(view)) > abs(change.goal - change.stage)


def _put(view: StoreView, change: EncryptionChange) -> PutEncryptionChange:
    stage = cluster_encryption(view)
    return PutEncryptionChange(change=change, expect=latest_change(view), expect_stage=stage)
