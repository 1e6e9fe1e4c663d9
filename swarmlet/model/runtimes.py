"""The runtime that a service chooses for its containers, such as gVisor (docs/runtimes.md).

It is a label of the containers only, so that a task carries it under a leader of any release.
"""

import re
from typing import Final

from swarmlet.model.labels import Label, LabelGroup, Place
from swarmlet.model.quantities import quote_input


def parse_name(text: str) -> str:
    if not re.fullmatch(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}", text):
        raise ValueError(f"a runtime's name such as runsc is wanted, not {quote_input(text)}")
    return text


RUNTIME: Final = Label(
    "swarmlet.runtime", parse_name, "--runtime", "NAME",
    "Runtime that the engine knows, such as crun or runsc.", (Place.CONTAINER,), strict=True,
    since="0.4",
)  # fmt: skip

GROUP: Final = LabelGroup((RUNTIME,))
