"""Finds the IDs of the user that a container runs as. Pure."""

import io
import tarfile
from contextlib import suppress


def number_of(text: str) -> int | None:
    is_number = text.isascii() and text.isdigit() and len(text) <= 10
    return int(text) if is_number and int(text) < 2**32 - 1 else None


def passwd_ids(archive: bytes, name: str) -> tuple[int, int] | None:
    """A user's ID and group, from the engine's archive of ``/etc/passwd``; None if it has none."""
    text = ""
    with suppress(tarfile.TarError), tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as tar:
        member = tar.next()
        if member and member.isreg() and (file := tar.extractfile(member)):
            text = file.read().decode(errors="replace")
    return ids_in_passwd(text, name)


def ids_in_passwd(text: str, name: str) -> tuple[int, int] | None:
    """A user's ID and group, from the text of ``/etc/passwd``; None if it has no such user."""
    for line in text.splitlines():
        fields = line.split(":")
        if len(fields) > 3 and fields[0] == name:
            uid, gid = number_of(fields[2]), number_of(fields[3])
            return None if uid is None or gid is None else (uid, gid)
    return None
