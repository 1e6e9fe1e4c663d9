"""Lists the operations that a command runs over ssh: reboots, imports and upgrades.

The cluster knows only what the command has noted. One that was killed shows by its silence.
"""

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.control.work.cluster import cluster_outline
from swarmlet.model.api.work import Work, WorkState, WorkSubject, work_id
from swarmlet.model.command_records import IMPORT_PREFIX, LEFT_LABEL, STOPPED_LABEL, UPGRADE_CONFIG
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Config, Node
from swarmlet.model.quantities import format_duration
from swarmlet.model.reboots import PROGRESS, Reboot
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.store import StoreView

#: A command counts as gone after this time without a step; an import's first copy takes longer.
SILENCE: Final = 1800 * SECOND
COPY_SILENCE: Final = 12 * 3600 * SECOND


class _ImportFacts(msgspec.Struct, frozen=True):
    """The fields of an import's record that show how far it is."""

    project: str = ""
    nodes: dict[str, str] = {}
    containers: dict[str, object] = {}
    started: dict[str, object] = {}
    done: set[str] = set()
    halted: set[str] = set()
    paused: set[str] = set()
    is_undoing: bool = False
    copies_back: bool = False

    @property
    def is_between_sides(self) -> bool:
        goes_back = self.halted or self.paused or self.is_undoing or self.copies_back
        comes_over = self.started.keys() - self.done or (self.containers and not self.done)
        return bool(goes_back or comes_over)


def machine_work(view: StoreView, now: Instant) -> Iterator[Work]:
    for node in view.nodes():
        if progress := PROGRESS.read(node.spec.labels):
            yield _reboot(node, progress, now)
    # A deployer can give its own configs such names, but must put them into its stack.
    configs = [each for each in view.configs.all() if STACK_LABEL not in each.spec.labels]
    imports: dict[str, Config] = {}
    for config in sorted(configs, key=lambda config: config.version):
        if config.spec.name == UPGRADE_CONFIG and LEFT_LABEL in config.spec.labels:
            yield _upgrade(config, now)
        elif config.spec.name.startswith(IMPORT_PREFIX):
            imports[config.spec.name.rpartition(".")[0]] = config
    for source, config in imports.items():
        yield from _import(source, config, now)


def _driven(
    work: Work, noted_at: int, now: Instant, *, has_stopped: bool, silence: int = SILENCE
) -> Work:
    """Set an operation's state according to whether the command that drives it still runs.

    If the command has ended or gone silent, the work has stopped halfway. The advice of ``work`` is
    written for that case.
    """
    if has_stopped:
        reason = "its command has ended"
    elif abs(now - noted_at) > silence:
        reason = f"its command has taken no step for over {format_duration(silence)}"
    else:
        return replace(
            work,
            why_it_goes_on="a command on another computer drives it, over ssh",
            advice=f"end that command with Ctrl-C; {work.advice}",
        )
    details = f"{work.details}; {reason}"
    return replace(work, state=WorkState.HALFWAY, details=details, ended_at=Instant(noted_at))


def _reboot(node: Node, progress: Reboot, now: Instant) -> Work:
    name = node.display_name
    subject = WorkSubject.NODE
    work = Work(id=work_id(subject, node.id), kind="reboot", subject=subject, name=name)
    if progress.done_at:
        return replace(work, state=WorkState.SUCCEEDED, ended_at=_instant(progress.done_at, now))
    if not progress.availability:
        details = "the node is not drained yet"
    elif not node.is_drained:
        details = "the node is no longer drained"
    elif progress.boot_id:
        details = "the node is drained, and was told to reboot"
    else:
        details = "the node is drained, and has not rebooted yet"
    advice = f"to go on: swarmlet node reboot {name}"
    keeps_drained = node.is_drained and progress.availability not in {"", "drain"}
    if keeps_drained:
        advice += f"; to use it as it is: swarmlet node activate {name}"
    work = replace(work, details=details, advice=advice, is_gone_when_done=bool(progress.boot_id))
    noted_at = _instant(progress.noted_at, now) or node.updated_at
    work = _driven(work, noted_at, now, has_stopped=progress.has_stopped)
    return work if work.is_open or keeps_drained else replace(work, state=WorkState.FAILED)


def _instant(seconds: int, now: Instant) -> Instant:
    """Convert a time from the command's clock, which may be ahead, to an instant up to ``now``."""
    return Instant(max(0, min(seconds * SECOND, now)))


def _upgrade(config: Config, now: Instant) -> Work:
    labels = config.spec.labels
    work = replace(
        cluster_outline("upgrade", "upgrade", config.id),
        began_at=config.created_at,
        details=f"nodes left: {labels[LEFT_LABEL]}",
        advice=f"to go on: swarmlet upgrade; to give up: swarmlet config rm {UPGRADE_CONFIG}",
        is_gone_when_done=True,
    )
    return _driven(work, config.updated_at, now, has_stopped=STOPPED_LABEL in labels)


def _import(source: str, config: Config, now: Instant) -> Iterator[Work]:
    try:
        facts = msgspec.json.decode(config.data, type=_ImportFacts)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return  # a viewer does not see the data of configs
    work = cluster_outline(f"import of {facts.project or 'a Swarm'}", "import", source)
    if facts.is_between_sides:
        details = "services are between the two sides, and may run on neither"
        silence = SILENCE
    elif facts.done:
        details = "import --finish ends it for good, and --undo goes back"
        yield replace(work, state=WorkState.SUCCEEDED, details=details, ended_at=config.created_at)
        return
    elif facts.nodes or facts.project:
        details = "the images and the data are not all copied"
        silence = COPY_SILENCE
    else:
        yield replace(
            work, state=WorkState.FAILED, details="it was undone", ended_at=config.created_at
        )
        return
    advice = "to go on, repeat swarmlet import; to go back, add --undo"
    work = replace(work, details=details, advice=advice)
    has_stopped = STOPPED_LABEL in config.spec.labels
    yield _driven(work, config.updated_at, now, has_stopped=has_stopped, silence=silence)
