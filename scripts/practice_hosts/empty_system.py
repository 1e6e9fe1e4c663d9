"""Follows the tutorial on hosts that boot the systems in folders, for scripts/empty-systems."""

import itertools
import json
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

_VERSIONS: Final = "nft -v; docker info --format '{{.ServerVersion}} {{.DriverStatus}}'"

#: The hosts share this machine's processors, which must not make a node look lost.
_TOLERATE_LOAD: Final = "swarmlet update --suspect-after 20s --down-after 60s"

#: After the tutorial, each host's proxy must serve the application.
_VISIT: Final = (
    'curl -q -fsS --noproxy "*" --cacert <(swarmlet certificate root) --resolve "$DOMAIN:443:{}" '
    '"https://$DOMAIN" | grep Hello'
)

#: Two tasks serve three nodes, so at least one node must pass all its clients on.
_PUBLISH: Final = "swarmlet --quiet service update --publish-add 8080:8080 guestbook_web"
#: A node refuses clients until it has heard of the port. From then on, none may fail.
_AWAIT_PORT: Final = 'curl -q -fs --noproxy "*" -m 5 --retry 5 --retry-connrefused {}:8080/health'
_CONNECT: Final = (
    'curl -q -fsS --noproxy "*" -m 5 --fail-early -H "Connection: close" "{}:8080/?[1-30]" '
    "| grep -c Hello"
)

#: Whatever the unit of the system's containerd says, a task may open more than 1,024 files.
_OPEN_FILES: Final = (
    "swarmlet exec guestbook_db sh -c 'ulimit -n; [ $(ulimit -n) -gt 1024 ]' </dev/null"
)

#: scripts/empty-systems leaves this file in a system whose engine needs settings.
_ENGINE_SETTINGS: Final = "etc/engine.json"

_TASKS: Final = "swarmlet stack ps guestbook"


class _OtherSystem(Playground):
    """A playground whose hosts have no engine at first."""

    def _start_engine(self, name: str) -> None:
        # The spare host needs an engine before its setup, for the stand-in of PostgreSQL's image.
        system = _SYSTEMS.get(name, "/")
        empty_hosts.boot(self.layout, self.record, self._find(name)[0], system)

    def _load_busybox(self, names: Sequence[str]) -> None:
        pass


def _configure_engine(playground: Playground, host: str, system: str) -> None:
    """Add a system's own settings to those that the playground has for a host's future engine."""
    if (own := Path(system, _ENGINE_SETTINGS)).exists():
        settings = json.loads(playground.run(host, "cat", "/etc/docker/daemon.json").stdout)
        text = json.dumps(settings | json.loads(own.read_text()))
        playground.run(host, "sh", "-c", 'echo "$0" >/etc/docker/daemon.json', text)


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
    _practice, setup, *others, _loss, recovery = re.findall(r"^\$ (.*)", page, re.MULTILINE)
    options = PlaygroundOptions(ssh=True)
    with (
        _OtherSystem.up("empty-system", managers=4, workers=0, options=options) as playground,
        tempfile.TemporaryDirectory() as home,
    ):
        for host, system in _SYSTEMS.items():
            if present := playground.run(host, "bash", "-c", _FIND).stdout:
                sys.exit(f"error: {system} is not empty: {present}")
            _configure_engine(playground, host, system)
        Path(home, "examples").symlink_to(_CHECKOUT / "examples")
        environ = {k: v for k, v in os.environ.items() if not k.startswith(("SWARMLET", "DOCKER"))}
        environ["PATH"] = f"{Path(sys.executable).parent}:{playground.ssh_path()}"
        own = {"XDG_CONFIG_HOME": home, "XDG_STATE_HOME": home}
        _run([setup, _TOLERATE_LOAD], environ | own, home)
        environ |= prepare(playground) | own
        *addresses, spare = (host.address for host in playground.status())
        commands = [*others, *map(_VISIT.format, addresses), _PUBLISH]
        commands += [*map(_AWAIT_PORT.format, addresses), *map(_CONNECT.format, addresses)]
        _run([*commands, _OPEN_FILES, "swarmlet network doctor", _TASKS], environ, home)
        for host in _SYSTEMS:
            print(f"{host}: {playground.run(host, 'sh', '-c', _VERSIONS).stdout}")
        playground.kill(*_SYSTEMS)
        _run([recovery, _VISIT.format(spare)], environ, home)
    print(f"The tutorial works on {_SYSTEMS}.")


if __name__ == "__main__":
    main()
