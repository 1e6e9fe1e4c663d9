"""Follows the tutorial on hosts that boot the systems in folders, for scripts/empty-systems."""

import itertools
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
_SYSTEMS: Final = dict(zip("abc", itertools.cycle(sys.argv[1:]), strict=False))

#: What a new host must lack.
_PROGRAMS: Final = "python3 ip dockerd docker nft iptables conntrack wg rsync restic haproxy lego"
_FIND: Final = f"command -v {_PROGRAMS} || true"

#: The hosts share this machine's processors, which must not make a node look lost.
_TOLERATE_LOAD: Final = "swarmlet update --suspect-after 20s --down-after 60s"

#: After the tutorial, each host's proxy must serve the application.
_VISIT: Final = (
    'curl -q -fsS --noproxy "*" --cacert <(swarmlet certificate root) --resolve "$DOMAIN:443:{}" '
    '"https://$DOMAIN" | grep Hello'
)
_TASKS: Final = "swarmlet stack ps guestbook"


class _OtherSystem(Playground):
    """A playground whose hosts have no engine at first."""

    def _start_engine(self, name: str) -> None:
        empty_hosts.boot(self.layout, self.record, self._find(name)[0], _SYSTEMS[name])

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
        sys.exit(f"error: the tutorial fails on {_SYSTEMS}")


def main() -> None:
    page = (_CHECKOUT / "docs/tutorial.md").read_text()
    _practice, setup, *others = re.findall(r"^\$ (.*)", page, re.MULTILINE)
    options = PlaygroundOptions(ssh=True)
    with (
        _OtherSystem.up("empty-system", managers=3, workers=0, options=options) as playground,
        tempfile.TemporaryDirectory() as home,
    ):
        for host, system in _SYSTEMS.items():
            if present := playground.run(host, "bash", "-c", _FIND).stdout:
                sys.exit(f"error: {system} is not empty: {present}")
        Path(home, "examples").symlink_to(_CHECKOUT / "examples")
        environ = {k: v for k, v in os.environ.items() if not k.startswith(("SWARMLET", "DOCKER"))}
        environ["PATH"] = f"{Path(sys.executable).parent}:{playground.ssh_path()}"
        own = {"XDG_CONFIG_HOME": home, "XDG_STATE_HOME": home}
        _run([setup, _TOLERATE_LOAD], environ | own, home)
        environ |= prepare(playground) | own
        visits = [_VISIT.format(host.address) for host in playground.status()]
        _run([*others, *visits, _TASKS], environ, home)
    print(f"The tutorial works on {_SYSTEMS}.")


if __name__ == "__main__":
    main()
