"""The secrets and configs of a stack: where their data is, and which services get them. Pure."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from swarmlet.stack.load import YamlNode
from swarmlet.stack.mounts import external_name
from swarmlet.stack.problems import SourceLocation, did_you_mean
from swarmlet.stack.reading import NAMESPACE_LABEL, FieldReader, standard_fields
from swarmlet.stack.references import FileObjectKind, build_reference

Json = Any

#: Where data may be: in a file, in a variable of the environment, in the stack file itself.
SOURCES: Final = ("file", "environment", "content")


class DataSource(NamedTuple):
    """Where data is: one of SOURCES, and its text (a path, a name, the data), at a place."""

    source: str
    text: str
    mark: SourceLocation
    path: str


class StackFileObject(NamedTuple):
    """A secret or a config that services of a stack get. ``origin`` is None if it must exist.

    ``fixed``: its name in the cluster is the user's choice. Otherwise each content may have one.
    """

    kind: FileObjectKind
    name: str
    fixed: bool = True
    origin: DataSource | None = None
    labels: Mapping[str, str] = {}
    driver: str = ""


class FileObjectConverter:
    """Reads the secrets or the configs of one stack. ``used`` holds those that a service gets."""

    def __init__(self, top: FieldReader, namespace: str, kind: FileObjectKind) -> None:
        self._namespace = namespace
        self._kind = kind
        self._declared = top.declared(kind.nouns)
        self._section = top.child(kind.nouns)
        self._read = {name: self._parse_declaration(name) for name in self._section.fields}
        self.used: dict[str, StackFileObject] = {}

    def references(self, service: FieldReader) -> list[Json]:
        """What a container's spec says of its files, by name."""
        parsed = service.parse_items(self._kind.nouns, self._reference)
        return sorted(parsed, key=lambda entry: str(entry[self._kind.name]))

    def _reference(self, node: YamlNode) -> Json:
        """One reference. Raises ValueError."""
        fields = {key: child.text for key, child in standard_fields(node).items()}
        fields = fields or {"source": node.text}
        key = fields.get("source", "")
        if key not in self._declared:
            hint = did_you_mean(key, self._declared)
            noun, nouns = self._kind.noun, self._kind.nouns
            raise ValueError(f'the {noun} "{key}" is not declared below {nouns}{hint}')
        parsed = build_reference(self._kind, fields)
        if key in self._read:
            self.used[key] = self._read[key]
            parsed[self._kind.name] = self._read[key].name
        return parsed

    def _parse_declaration(self, name: str) -> StackFileObject:
        reader = self._section.child(name)
        if (external := external_name(reader, name)) is not None:
            return StackFileObject(self._kind, external)
        full_name = reader.text("name") or f"{self._namespace}_{name}"
        sources = [source for source in SOURCES if source in reader]
        if len(sources) != 1:
            expected = ", ".join(f"{source}:" for source in SOURCES)
            self._section.refuse(name, f"one of {expected} or external: is wanted")
            return StackFileObject(self._kind, full_name)
        [source] = sources
        node = reader.fields[source]
        return StackFileObject(
            self._kind,
            full_name,
            fixed="name" in reader,
            origin=DataSource(source, node.text, node.mark, reader.path_of(source)),
            labels=reader.pairs("labels") | {NAMESPACE_LABEL: self._namespace},
            driver=reader.text("template_driver") or "",
        )
