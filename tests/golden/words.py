"""Lists the tags, fields and values of all messages between nodes.

Run ``python -m tests.golden.words`` at a release to record them in words.txt.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from msgspec import inspect
from swarmlet.consensus.core import messages as raft
from swarmlet.rpc import calls
from swarmlet.rpc.core import messages
from swarmlet.state.commands import AnyCommand

FILE = Path(__file__).with_name("words.txt")

MESSAGE_TYPES = (
    messages.AgentMessage,
    messages.ManagerMessage,
    calls.RpcRequest,
    calls.RpcResponse,
    raft.RaftMessage,
)


def protocol_words() -> dict[str, bool]:
    """The path of each word, such as ``Hello.description.hostname``, and whether it is required.

    Of replicated commands only the names are listed: the recorded logs cover their fields.
    """
    words = {info.tag: True for info in inspect.type_info(AnyCommand).types}
    for message_type in MESSAGE_TYPES:
        words |= dict(_words(inspect.type_info(message_type), "", required=True))
    return words


def _words(info: Any, at: str, *, required: bool) -> Iterator[tuple[str, bool]]:
    if isinstance(info, inspect.StructType):
        at = f"{at}{info.tag or ''}"
        yield at, required
        for number, field in enumerate(info.fields):
            name = f"{number}:{field.encode_name}" if info.array_like else field.encode_name
            yield from _words(field.type, f"{at}.{name}", required=field.required)
        return
    yield at, required
    if isinstance(info, inspect.EnumType):
        yield from ((f"{at}={member.value}", False) for member in info.cls)
    several = (*getattr(info, "types", ()), *getattr(info, "item_types", ()))
    single = (getattr(info, name, None) for name in ("item_type", "key_type", "value_type"))
    for inner in (*several, *filter(None, single)):
        yield from _words(inner, at, required=required)


if __name__ == "__main__":
    FILE.write_text("\n".join(sorted(filter(None, protocol_words()))) + "\n")
