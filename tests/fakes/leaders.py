"""A World whose leader can crash after any command."""

from collections.abc import Iterator

from swarmlet.state import snapshot

from tests.fakes.world import World


class Leaders(World):
    """A World whose leader crashes after the command numbers in ``crashes``."""

    def __init__(self, crashes: Iterator[int]) -> None:
        super().__init__()
        self.commands = 0
        self._crashes = crashes
        self._crash_at = 0

    def begin(self) -> None:
        """Start counting commands, and arm the first crash."""
        self.commands = 0
        self._crash_at = next(self._crashes, 0)

    def lead(self) -> bool:
        """Run one round of the loops, or until a crash; return whether anything was decided."""
        decided = False
        for decide in self.deciders():
            for command in decide().commands:
                decided = True
                self.ok(command)
                self.commands += 1
                self.check()
                if self.commands == self._crash_at:
                    self.new_leader()
                    return True  # what else was decided is lost
        return decided

    def check(self) -> None:
        """Check invariants after each command; subclasses override it."""

    def new_leader(self) -> None:
        """Replace the leader by one that has only a snapshot of the store."""
        self.store = snapshot.restore_store(snapshot.snapshot_store(self.store)())
        self._crash_at = next(self._crashes, 0)
