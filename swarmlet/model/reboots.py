"""A node's reboot: what it interrupts, and the label that lets another run continue it."""

import enum
from collections.abc import Iterable
from typing import Final

import msgspec

from swarmlet.model.labels import Label
from swarmlet.model.objects import Node


class GapKind(enum.StrEnum):
    """How a node's drain interrupts a service."""

    #: Its tasks cannot leave the node, so it is down until the node is back.
    UNTIL_RETURN = "until-return"
    #: All its tasks stop before their successors start.
    WHILE_MOVING = "while-moving"
    #: Its tasks run once, as those of a job do, and the drain stops them.
    STOPPED = "stopped"
    #: It sleeps, and its data is on the node.
    CANNOT_WAKE = "cannot-wake"


class Gap(msgspec.Struct, frozen=True, rename="pascal"):
    """An interruption of a service that a reboot would cause.

    ``text`` describes it, and includes the service's name.
    """

    service: str
    #: A :class:`GapKind`, or one that only a newer manager knows.
    kind: str
    text: str


class Outlook(msgspec.Struct, kw_only=True, rename="pascal"):
    """The predicted effects of a node's reboot: what it interrupts, and what it waits for.

    ``held`` and ``serving`` are stored with the reboot's progress (:class:`Reboot`).
    """

    gaps: list[Gap] = []
    #: The texts of ``gaps``, which are all that clients of 0.4 read.
    interrupted: list[str] = []
    waiting: list[str] = []
    warnings: list[str] = []
    #: The replicated services that cannot leave the node, or only without their data.
    staying: set[str] = set()
    #: The services whose volumes wait for a reboot, but move in any other drain. Since 0.6.
    moved_by_drain: set[str] = set()
    #: The stacks whose tasks must run on workers, and have no other one. Since 0.6.
    stacks_without_worker: set[str] = set()
    held: dict[str, list[int]] = {}
    serving: dict[str, int] = {}
    #: The services with fewer members than before the node's drain, and those of them that can
    #: get more without the node.
    lacking: list[str] = []
    moving: list[str] = []


class Reboot(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The progress of a node's reboot.

    While ``availability`` is empty, its drain has not begun, because it waits for a budget.
    """

    #: From the drain on: the availability that the node gets back.
    availability: str = ""
    #: By service ID: the slots whose data is on the node, so that no other node may take them.
    held: dict[str, list[int]] = {}
    #: By service ID: how many members served before the drain.
    serving: dict[str, int] = {}
    #: The machine's boot ID before the reboot. It is set once only the reboot itself is left.
    boot_id: str = ""
    #: The client's time, in seconds, at which all served again. Then no other field is set.
    done_at: int = 0
    #: Until then: the client's time of its last step, and whether it has given up. Since 0.6.
    noted_at: int = 0
    has_stopped: bool = False

    def encode(self) -> str:
        return msgspec.json.encode(self).decode()


def _parse(text: str) -> Reboot:
    try:
        return msgspec.json.decode(text, type=Reboot)
    except msgspec.DecodeError as exc:
        raise ValueError(str(exc)) from exc


PROGRESS: Final = Label("swarmlet.reboot", _parse)


def turn_of(node: Node | None) -> Reboot | None:
    """The progress of a node's reboot; None unless it has begun and is not finished."""
    progress = PROGRESS.read(node.spec.labels) if node else None
    return None if progress is None or progress.done_at else progress


def held_slots(nodes: Iterable[Node]) -> dict[tuple[str, int], str]:
    """By service ID and slot, the rebooting node that has the slot's data and is waited for."""
    return {
        (service_id, slot): node.id
        for node in nodes
        if PROGRESS.name in node.spec.labels and (turn := turn_of(node))
        for service_id, slots in turn.held.items()
        for slot in slots
    }
