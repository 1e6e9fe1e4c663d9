"""Notices that the engine's own firewall rules are gone, as after a reload of the firewall."""

from contextlib import suppress
from pathlib import Path

from swarmlet.errors import ENGINE_RULES_BACK
from swarmlet.runtime import fallback, log


class EngineRules:
    """Tracks whether the engine's own firewall rules have disappeared.

    They count as gone only if they were seen since the boot, because some engines, such as Podman,
    never have them.
    """

    def __init__(self, directory: Path) -> None:
        # In memory, where it outlasts a restart of the daemon, but not a boot.
        self._mark = fallback.mirror(directory) / "engine-had-rules"
        self._were_present = self._mark.exists()
        self.are_gone = False

    def observe(self, *, are_present: bool) -> None:
        if are_present and not self._were_present:
            self._were_present = True
            with suppress(OSError):
                self._mark.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                self._mark.touch()
        were_gone, self.are_gone = self.are_gone, self._were_present and not are_present
        if self.are_gone and not were_gone:
            log.error(
                "engine-firewall-rules-missing",
                consequence="the engine may fail to create networks and to publish ports",
                advice=ENGINE_RULES_BACK,
            )

    def forget(self) -> None:
        self._were_present = self.are_gone = False
        with suppress(OSError):
            self._mark.unlink()
