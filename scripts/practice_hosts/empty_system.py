"""Follows the tutorial on hosts that boot the system in a folder, for scripts/empty-systems."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from scripts.practice_hosts.__main__ import prepare
from swarmlet.playground import empty_hosts
from swarmlet.playground.playground import Playground, PlaygroundOptions

_CHECKOUT: Final = Path(__file__).parents[2]
_SYSTEM: Final = sys.argv[1]

#: What a new host must lack.
_PROGRAMS: Final = "python3 ip dockerd docker nft iptables conntrack wg rsync restic haproxy lego"
_FIND: Final = f"command -v {_PROGRAMS} || true"

#: The hosts share this machine's processors, which must not make a node look lost.
_TOLERATE_LOAD: Final = "swarmlet update --suspect-after 20s --down-after 60s"


class _OtherSystem(Playground):
    """A playground whose hosts have no engine at first."""

    def _start_engine(self, name: str) -> None:
        empty_hosts.boot(self.layout, self.record, self._find(name)[0], _SYSTEM)

    def _load_busybox(self, names: Sequence[str]) -> None:
        pass


def _run(commands: Sequence[str], environ: Mapping[str, str], folder: str) -> None:
    """Run commands in one shell; exit unless each ends as the tutorial says."""
    lines = (
        f"{command}\n[ $? = {9 if 'bad-release' in command else 0} ] || exit"
        for command in commands
    )
    shell = ["bash", "-v", "-o", "pipefail", "-c", "\n".join(lines)]
    if subprocess.run(shell, env=environ, cwd=folder, check=False).returncode:
        sys.exit(f"error: the tutorial fails on {_SYSTEM}")


def main() -> None:
    page = (_CHECKOUT / "docs/tutorial.md").read_text()
    _practice, setup, *others = re.findall(r"^\$ (.*)", page, re.MULTILINE)
    options = PlaygroundOptions(ssh=True)
    with (
        _OtherSystem.up("empty-system", managers=3, workers=0, options=options) as playground,
        tempfile.TemporaryDirectory() as home,
    ):
        if present := playground.run("a", "bash", "-c", _FIND).stdout:
            sys.exit(f"error: {_SYSTEM} is not empty: {present}")
        Path(home, "examples").symlink_to(_CHECKOUT / "examples")
        environ = {"PATH": f"{Path(sys.executable).parent}:{playground.ssh_path()}", "HOME": home}
        own = {"XDG_CONFIG_HOME": home, "XDG_STATE_HOME": home}
        # pip may need its settings, to download the libraries for the hosts' Python.
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("SWARMLET_")}
        _run([setup], inherited | {"PATH": environ["PATH"]} | own, home)
        environ |= prepare(playground) | own
        _run([_TOLERATE_LOAD, "swarmlet doctor --cluster", *others], environ, home)
    print(f"The tutorial works on {_SYSTEM}.")


main()
