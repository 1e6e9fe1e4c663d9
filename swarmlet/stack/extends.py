"""Services that extend others: each laid over the one that it names, in its own or another file."""

from collections.abc import Callable, Mapping
from pathlib import Path

from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import merge_trees
from swarmlet.stack.problems import Diagnostics, StackError, did_you_mean

#: A file and the name of one of its services.
ServiceKey = tuple[str, str]


class ExtendsResolver:
    """Knows the services of every file that takes part.

    ``services_of`` reads the services of a file, by its path, and raises StackError.
    """

    def __init__(self, findings: Diagnostics, services_of: Callable[[str], YamlNode]) -> None:
        self._findings = findings
        self._services_of = services_of
        self._files: dict[str, YamlNode] = {}
        self._resolved: dict[ServiceKey, YamlNode] = {}
        #: Services that are being extended, the first one first.
        self._open: list[ServiceKey] = []

    def resolve(self, file: str, services: YamlNode, included: Mapping[str, YamlNode]) -> YamlNode:
        """The services of a file, each whole. They may extend those of files that it includes."""
        if not any("extends" in service.fields for service in services.fields.values()):
            return services
        self._files[file] = services.with_value({**included, **services.fields})
        resolved = {name: self._service(file, name) for name in services.fields}
        return services.with_value(resolved)

    def _service(self, file: str, name: str) -> YamlNode:
        key = (file, name)
        if key not in self._resolved:
            self._open.append(key)
            self._resolved[key] = self._resolve(file, name)
            self._open.pop()
        return self._resolved[key]

    def _resolve(self, file: str, name: str) -> YamlNode:
        node = self._files[file].fields[name]
        extends = node.fields.get("extends")
        if extends is None:
            return node
        fields = {key: child for key, child in node.fields.items() if key != "extends"}
        overrides = YamlNode(node.mark, fields, keys=node.keys)
        path = f"services.{name}.extends"
        try:
            return merge_trees([self._base_service(file, extends), overrides])
        except ValueError as exc:
            self._findings.report(extends.mark, path, str(exc))
        except StackError as error:
            self._findings.adopt(error, extends.mark, path)
        return node  # with its wish, so that nobody asks for what would have come from there

    def _base_service(self, file: str, extends: YamlNode) -> YamlNode:
        """The service that is extended. Raises ValueError, StackError."""
        service_name = extends.fields.get("service") if extends.fields else extends
        if service_name is None or not service_name.text:
            raise ValueError("the name of a service, or service: and file:, is wanted")
        other = extends.fields.get("file")
        if other is not None and other.text:
            file = str(Path(other.mark.source.folder, other.text).resolve())
        if file not in self._files:
            self._files[file] = self._services_of(file)
        if service_name.text not in self._files[file].fields:
            hint = did_you_mean(service_name.text, self._files[file].fields)
            raise ValueError(f"there is no service {service_name.text} in {Path(file).name}{hint}")
        if (file, service_name.text) in self._open:
            raise ValueError(f"the service {service_name.text} extends itself")
        return self._service(file, service_name.text)
