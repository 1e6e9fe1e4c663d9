"""The service that unpacks an export's data before the other services start.

Only root can give files their owners. The user who exports or copies the folder need not be root,
so a container does that.
"""

import shlex
from collections.abc import Iterable
from typing import Final

from swarmlet.cli.stacks.export.core.contents import ARCHIVES, VOLUMES, Contents, Keys
from swarmlet.model.file_archives import ArchiveEntry, EntryKind

SCRIPT_FILE: Final = "unpack.sh"

#: The programs that the script needs, and the image for it if none of the stack's has them all.
PROGRAMS: Final = frozenset({"sh", "tar", "mkdir", "mv", "rm", "chown", "chmod"})
FALLBACK_IMAGE: Final = "busybox:stable"
FULL_TAR_IMAGE: Final = "debian:stable-slim"

#: A tar that does not know these options fails, and so loses no attribute without a word. It is
#: called by its path, or BusyBox's shell might prefer its own.
_FULL_TAR: Final = "\"$([ -e /usr/bin/tar ] && echo /usr)/bin/tar\" --xattrs --xattrs-include='*'"

_HEAD: Final = """\
# Runs as root in a container at each "docker compose up", before the other services.
set -eu

# A copy of this folder may be open to all users of the machine, and it holds secrets.
chmod go-rwx .

own() {
  if [ -e "$3" ]; then
    chown "$1" "$3"
    chmod "$2" "$3"
  fi
}
"""

_UNPACK: Final = """
# The engine may have made empty folders, which can go. Files are somebody's data.
require_no_files() {{
  if [ -d "$1" ] && [ ! -L "$1" ]; then
    for inner in "$1"/* "$1"/.[!.]* "$1"/..?*; do
      require_no_files "$inner"
    done
  elif [ -e "$1" ] || [ -L "$1" ]; then
    echo "$1 is in the way of the exported data; move {volumes} aside" >&2
    exit 1
  fi
}}

# The data is unpacked once. It gets its place only when it is whole.
if [ ! -e {volumes}/.unpacked ]; then
  rm -rf unpacking
  mkdir unpacking unpacking/raw unpacking/{volumes}
  for archive in {archives}/*.tar; do
    {tar} -xpf "$archive" --numeric-owner -C unpacking/raw
  done
  for name in {names}; do
    mv "unpacking/raw/$name/_data" "unpacking/{volumes}/$name"
  done
  : >unpacking/{volumes}/.unpacked
  require_no_files {volumes}
  rm -rf {volumes}
  mv unpacking/{volumes} {volumes}
  rm -rf unpacking
fi
"""


def unpack_script(
    volumes: Iterable[str], files: Iterable[ArchiveEntry], *, has_attributes: bool = False
) -> str:
    lines = [_HEAD]
    for entry in files:
        if entry.kind is not EntryKind.LINK:
            path = shlex.quote("/".join(entry.path))
            lines.append(f"own {entry.uid}:{entry.gid} {entry.mode:o} {path}")
    if names := shlex.join(sorted(volumes)):
        tar = _FULL_TAR if has_attributes else "tar"
        lines.append(_UNPACK.format(volumes=VOLUMES, archives=ARCHIVES, names=names, tar=tar))
    return "\n".join(lines).rstrip() + "\n"


def unpack_service(contents: Contents) -> Keys:
    suitable = [image for image in contents.images.values() if image.can_unpack]
    fallback = FALLBACK_IMAGE
    if contents.has_attributes:
        suitable = [image for image in suitable if image.has_full_tar]
        fallback = FULL_TAR_IMAGE
    own = suitable[0].name if suitable else ""
    return {
        "image": own or fallback,
        "pull_policy": "never" if own else "missing",
        "entrypoint": ["sh", SCRIPT_FILE],
        "user": "0:0",
        "working_dir": "/exported-project",
        "volumes": [".:/exported-project:z"],
        "network_mode": "none",
        "healthcheck": {"disable": True},
    }
