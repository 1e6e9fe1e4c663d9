"""The data of a stack's secrets and configs: read where the command runs, before anything is made.

Data never changes in the cluster. So each content of a file has a version of its own, whose name
ends with a digest, and services change from one to the next by an update like any other.
"""

import hashlib
import json
import os
from collections.abc import Mapping, Sequence
from typing import Any, Final

from swarmlet.cli.files import create_body, read_data
from swarmlet.cli.problems import BadValue
from swarmlet.cli.stack_files import VERSION_LABEL, DesiredFile
from swarmlet.model.specs import ConfigSpec, Driver, SecretSpec
from swarmlet.model.validate.secrets import config_problems, secret_problems
from swarmlet.stack.problems import Diagnostic
from swarmlet.stack.references import SECRET
from swarmlet.stack.resources import DataSource, StackFileObject

Json = Any

#: Bytes of a digest: only the contents of one file are told apart by it.
_DIGEST: Final = 5


def read_contents(
    files: Sequence[StackFileObject], variables: Mapping[str, str]
) -> tuple[list[bytes], list[Diagnostic]]:
    """What each file holds (nothing for those that must exist), some of which may be in variables.

    And everything that cannot be read or would be refused.
    """
    payloads, problems = [], []
    for file in files:
        data = b""
        if file.origin is not None:
            try:
                data = _data(file.origin, variables)
            except BadValue as error:
                messages = [": ".join(filter(None, (error.message, error.why)))]
            else:
                messages = _refusals(file, data)
            problems += [Diagnostic(file.origin.mark, file.origin.path, text) for text in messages]
        payloads.append(data)
    return payloads, problems


def desired_files(files: Sequence[StackFileObject], data: Sequence[bytes]) -> list[DesiredFile]:
    """What a stack wants of the cluster."""
    return [
        _desired_object(file, payload)
        if file.origin
        else DesiredFile(file.kind, file.name, file.name)
        for file, payload in zip(files, data, strict=True)
    ]


def _data(origin: DataSource, variables: Mapping[str, str]) -> bytes:
    """Raises BadValue."""
    if origin.source == "content":
        return origin.text.encode()
    if origin.source == "file":
        return read_data(origin.text)
    if origin.text not in variables:
        raise BadValue(f"the variable {origin.text} is not set")
    return os.fsencode(variables[origin.text])  # the environment's own bytes


def _desired_object(file: StackFileObject, data: bytes) -> DesiredFile:
    name, labels = file.name, dict(file.labels)
    if not file.fixed:
        name = f"{name}.{content_digest(file, data)}"
        labels[VERSION_LABEL] = file.name
    body = create_body(name, data, labels, file.driver)
    return DesiredFile(file.kind, file.name, name, body, fixed=file.fixed)


def content_digest(file: StackFileObject, data: bytes) -> str:
    """What tells two contents of a file apart.

    Names are shown to many. That of a password must cost who guesses it: 40 ms a guess.
    """
    metadata = json.dumps([sorted(file.labels.items()), file.driver]).encode() + data
    if file.kind != SECRET:
        return hashlib.sha256(metadata).hexdigest()[: 2 * _DIGEST]
    salt = file.name.encode()
    return hashlib.scrypt(metadata, salt=salt, n=2**14, r=8, p=1, dklen=_DIGEST).hex()


def _refusals(file: StackFileObject, data: bytes) -> list[str]:
    """What the cluster would say against it."""
    name = file.name if file.fixed else f"{file.name}.{'0' * 2 * _DIGEST}"
    driver = Driver(name=file.driver) if file.driver else None
    if file.kind == SECRET:
        problems = secret_problems(SecretSpec(name=name, templating=driver), data)
    else:
        problems = config_problems(ConfigSpec(name=name, templating=driver), data)
    return [str(problem) for problem in problems]
