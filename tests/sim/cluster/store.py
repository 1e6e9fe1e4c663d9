"""A model of the place of one restic repository, such as a folder in a bucket, with its faults."""

import trio
from swarmlet.errors import FailedPrecondition

#: The kinds of restic's files, and of the requests for them.
KINDS = ("config", "keys", "locks", "snapshots", "index", "data")
VERBS = ("Load", "List", "Save", "Remove")

#: What a store can do to a kind of request, and the reason that restic then prints.
#: A request whose answer is cut has been carried out.
REASONS = {
    "refuses": "Access Denied.",
    "fails": "We encountered an internal error, please try again.",
    "cuts": "unexpected EOF",
    "stalls": "",
}
ABSENT = "The specified key does not exist."


class RequestFailed(Exception):
    def __init__(self, verb: str, kind: str, ident: str, reason: str) -> None:
        super().__init__(reason)
        self.kind, self.reason = kind, reason
        request = f"{verb}(<{kind}/{ident[:10]}>)"
        #: What restic prints while it repeats the request.
        self.retries = f"{request} returned error, retrying after 1.3s: {reason}\n" * 3


class Store:
    def __init__(self) -> None:
        #: By kind and ID: what restic has written.
        self.files: dict[str, dict[str, object]] = {kind: {} for kind in KINDS}
        #: The IDs of the files whose bytes have changed since.
        self.altered: set[str] = set()
        #: By verb and kind: a key of ``REASONS``.
        self.faults: dict[tuple[str, str], str] = {}
        self.was_damaged = False

    def lose(self, kind: str, *idents: str) -> dict[str, object]:
        """Lose some files of a kind, or all of them, and return them."""
        self.was_damaged = True
        self.altered.difference_update(idents or self.files[kind])
        return {ident: self.files[kind].pop(ident) for ident in idents or list(self.files[kind])}

    def alter(self, ident: str) -> None:
        self.was_damaged = True
        self.altered.add(ident)

    def intact(self, kind: str) -> dict:
        """The files of a kind that are as they were written. This is no request."""
        return {i: content for i, content in self.files[kind].items() if i not in self.altered}

    async def _request(self, verb: str, kind: str, ident: str, carry_out):
        while (fault := self.faults.get((verb, kind))) == "stalls":  # noqa: ASYNC110
            await trio.sleep(1.0)
        answer = carry_out(self.files[kind]) if fault in {None, "cuts"} else None
        if fault:
            raise RequestFailed(verb, kind, ident, REASONS[fault])
        return answer

    async def list(self, kind: str) -> list[str]:
        return await self._request("List", kind, "", list)

    async def load(self, kind: str, ident: str):
        content = await self._request("Load", kind, ident, lambda files: files.get(ident))
        if content is None:
            raise RequestFailed("Load", kind, ident, ABSENT)
        return content

    async def save(self, kind: str, ident: str, content: object) -> None:
        await self._request("Save", kind, ident, lambda files: files.update({ident: content}))

    async def remove(self, kind: str, ident: str) -> None:
        await self._request("Remove", kind, ident, lambda files: files.pop(ident, None))
        self.altered.discard(ident)


class Folder:
    """Stands in for ``S3Folder``, through which swarmlet looks at a place before it creates one."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def names(self, start: str) -> list[str]:
        kind = start.rstrip("/")
        return [start + ident for ident in await self._ask(self._store.list, kind)]

    async def delete(self, name: str) -> None:
        await self._ask(self._store.remove, *name.split("/"))

    async def _ask(self, request, *arguments):
        with trio.move_on_after(30):
            try:
                return await request(*arguments)
            except RequestFailed as exc:
                raise FailedPrecondition(exc.reason) from exc
        raise FailedPrecondition("the store does not answer")
