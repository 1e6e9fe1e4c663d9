"""The small programs that come first in the PATH of ``swarmlet as-docker``."""

import os
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path
from shlex import quote
from typing import Final

from swarmlet.cli import copy_sources
from swarmlet.cli.errors import CliError
from swarmlet.cli.stand_in import AS_DOCKER, PULLS, REFUSALS, SCRIPT_FOLDER

#: The variables by which Docker's client chooses its engine.
_ENGINE_VARIABLES: Final = (
    *("DOCKER_HOST", "DOCKER_CONTEXT"),
    *("DOCKER_TLS", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"),
)

_DOCKER: Final = """\
run_if_compose() {{
  while [ $# -gt 0 ]; do
    case "$1" in
      compose) shift; exec {folder}/docker-compose "$@" ;;
      image) ;;
      pull) shift; echo "$*" >>{folder}/{pulls}; return ;;
      -l|--log-level) [ $# = 1 ] || shift ;;
      -l*|--log-level=*|-D|--debug|--debug=*) ;;
      --config) [ $# = 1 ] || shift; export DOCKER_CONFIG="$1" ;;
      --config=*) export DOCKER_CONFIG="${{1#*=}}" ;;
      *) return ;;
    esac
    shift
  done
}}
run_if_compose "$@"
unset {variables}
export DOCKER_HOST={host}
{run_client}
"""

_NO_CLIENT: Final = """\
echo "error: docker $1 needs Docker's client, which is not installed on this machine" >&2
exit 127"""

# sudo drops the variables, so its docker would reach this machine's own engine.
_SUDO: Final = """\
run_if_docker() {{
  while :; do
    case "$1" in
      -E|-H|-n|--preserve-env*|--) shift ;;
      [A-Z_]*=*) export "$1"; shift ;;
      *) break ;;
    esac
  done
  program=${{1##*/}}
  case "$program" in
    docker|docker-compose) shift; exec {folder}/"$program" "$@" ;;
    {copiers}) shift; {fetch} "$program" "$@" || exit ;;
  esac
}}
run_if_docker "$@"
way_out="to stay with the cluster, run sudo -E swarmlet as-docker COMMAND"
if [ "$(id -u)" = 0 ]; then
  case "$1" in -*) ;; *) exec env "$@" ;; esac
fi
case " $* " in
  *" as-docker "*) ;;
  *docker\\ run\\ *|*docker\\ compose\\ *|*docker\\ volume\\ *|*\\ docker-compose\\ [a-z-]*)
    echo "error: under sudo, docker means this machine's own engine; $way_out" >&2
    exit 1 ;;
esac
case "$program" in
  sh|bash|su|*.sh|-i|-s|-u)
    echo "warning: under sudo, docker means this machine's own engine; $way_out" >&2 ;;
esac
exec {sudo} "$@"
"""


def install(folder: Path, address: Path, outer: Mapping[str, str], cluster: str) -> dict[str, str]:
    """Write the programs, and return the variables that lead to them and to the socket."""
    path = outer.get("PATH", os.defpath)
    host = f"unix://{address}"
    own = quote(str(folder))
    client = shutil.which("docker", path=path)
    programs = {
        "swarmlet": _run_module("swarmlet", outer),
        "swarmlet-before-copy": _run_module("swarmlet.cli.compose.before_copy", outer),
        "docker-compose": (
            f'export {AS_DOCKER}=1 {SCRIPT_FOLDER}={own}\nexec {own}/swarmlet compose "$@"\n'
        ),
        "docker": _DOCKER.format(
            folder=own,
            pulls=PULLS,
            variables=" ".join(_ENGINE_VARIABLES),
            host=quote(host),
            run_client=f'exec {quote(client)} "$@"' if client else _NO_CLIENT,
        ),
    }
    fetch = f"{own}/swarmlet-before-copy {quote(cluster)} {own}/{REFUSALS}"
    (folder / REFUSALS).touch()
    for name in copy_sources.PROGRAMS:
        if real := shutil.which(name, path=path):
            before = f'{fetch} {name} "$@" || exit'
            if name == "rm":  # scripts remove single files all the time, and Python starts slowly
                before = f'case " $*" in *" -"*[rR]*) {before} ;; esac'
            programs[name] = f'{before}\nexec {quote(real)} "$@"\n'
    if sudo := shutil.which("sudo", path=path):
        programs["sudo"] = _SUDO.format(
            folder=own, sudo=quote(sudo), fetch=fetch, copiers="|".join(copy_sources.PROGRAMS)
        )
    for name, text in programs.items():
        (folder / name).write_bytes(os.fsencode(f"#!/bin/sh\n{text}"))
        (folder / name).chmod(0o700)
    if not os.access(folder / "docker", os.X_OK):
        raise CliError(f"no program can run in {folder}", advice="set TMPDIR to another folder")
    inner = {name: value for name, value in outer.items() if name not in _ENGINE_VARIABLES}
    # The variable also catches /usr/bin/docker, and a script that sets a PATH of its own.
    return inner | {"PATH": f"{folder}{os.pathsep}{path}", "DOCKER_HOST": host}


def _run_module(module: str, outer: Mapping[str, str]) -> str:
    """The shell script that runs a module of swarmlet with the user's original variables.

    They are restored because swarmlet builds with this machine's own engine.
    """
    lines = [
        f"export {name}={quote(outer[name])}" if name in outer else f"unset {name}"
        for name in ("PATH", "PYTHONPATH", *_ENGINE_VARIABLES)
    ]
    return "\n".join([*lines, f'exec {quote(sys.executable)} -P -m {module} "$@"\n'])
