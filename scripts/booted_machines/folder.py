"""The files in the folder that the user names."""

import sys
from pathlib import Path


class Folder:
    def __init__(self, path: Path) -> None:
        self.path = path
        #: Also marks the folder as ours.
        self.lock = path / "booted-machines.lock"
        #: The machines' files, which later runs use again if the second path exists.
        self.system = path / "system"
        self.system_is_complete = path / "system.complete"
        #: All that belongs to the last run: disks, keys, consoles and journals.
        self.run = path / "run"
        self.disk = self.run / "system.raw"
        self.key = self.run / "key"

    def claim(self) -> None:
        """Make the folder. Exits if it has other files, since a run deletes some by name."""
        if self.path.is_file() or (any(self.path.glob("*")) and not self.lock.exists()):
            sys.exit(f"error: {self.path} is in use for something else; name a new folder")
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.lock.touch()
