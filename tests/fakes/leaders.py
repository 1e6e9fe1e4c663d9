"""A cluster whose leaders vanish after any command."""

from collections.abc import Iterator

from swarmlet.state import snapshot

from tests.fakes.world import World


class Leaders(World):
    """``crashes`` are the numbers of commands after which a leader goes, counted from the start."""

    def __init__(self, crashes: Iterator[int]) -> None:
        super().__init__()
        self.commands = 0
        self._crashes = crashes
        self._crash_at = 0

    def begin(self) -> None:
        """Count from now on."""
        self.commands = 0
        self._crash_at = next(self._crashes, 0)

    def lead(self) -> bool:
        """One round of the loops, until the leader vanishes; whether anything was decided."""
        any_ = False
        for decide in self.deciders():
            for command in decide().commands:
                any_ = True
                self.ok(command)
                self.commands += 1
                self.check()
                if self.commands == self._crash_at:
                    self.new_leader()
                    return True  # what else was decided is lost
        return any_

    def check(self) -> None:
        """What must hold at every step."""

    def new_leader(self) -> None:
        """It knows what is in the store, and nothing else."""
        self.store = snapshot.restore_store(snapshot.snapshot_store(self.store)())
        self._crash_at = next(self._crashes, 0)
