"""Write down what nodes say to each other: ``python -m tests.golden.words``, at a release."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from msgspec import inspect
from swarmlet.consensus.core import messages as raft
from swarmlet.rpc import calls
from swarmlet.rpc.core import messages
from swarmlet.state.commands import AnyCommand

FILE = Path(__file__).with_name("words.txt")

SAID = (
    messages.AgentMessage,
    messages.ManagerMessage,
    calls.RpcRequest,
    calls.RpcResponse,
    raft.RaftMessage,
)


def spoken() -> dict[str, bool]:
    """Each word by its place, such as ``Hello.description.hostname``, and whether it must be said.

    Of replicated commands only their names: the logs of releases have the rest.
    """
    found = {info.tag: True for info in inspect.type_info(AnyCommand).types}
    for said in SAID:
        found |= dict(_words(inspect.type_info(said), "", needed=True))
    return found


def _words(info: Any, at: str, *, needed: bool) -> Iterator[tuple[str, bool]]:
    if isinstance(info, inspect.StructType):
        at = f"{at}{info.tag or ''}"
        yield at, needed
        for number, field in enumerate(info.fields):
            name = f"{number}:{field.encode_name}" if info.array_like else field.encode_name
            yield from _words(field.type, f"{at}.{name}", needed=field.required)
        return
    yield at, needed
    if isinstance(info, inspect.EnumType):
        yield from ((f"{at}={member.value}", False) for member in info.cls)
    several = (*getattr(info, "types", ()), *getattr(info, "item_types", ()))
    single = (getattr(info, name, None) for name in ("item_type", "key_type", "value_type"))
    for inner in (*several, *filter(None, single)):
        yield from _words(inner, at, needed=needed)


if __name__ == "__main__":
    FILE.write_text("\n".join(sorted(filter(None, spoken()))) + "\n")
