"""Where variables come from: the environment, ``.env``, and the files that services name."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from swarmlet.stack import dotenv
from swarmlet.stack.dotenv import Variable
from swarmlet.stack.load import MAX_NODES, YamlNode, decode_text, display_name, read_file
from swarmlet.stack.merge import merge_trees, pairs_to_mapping
from swarmlet.stack.problems import (
    Diagnostic,
    Diagnostics,
    SourceFile,
    SourceLocation,
    StackError,
    lines_of,
)

Environment = Mapping[str, str]

#: Where variables for the stack's files are looked for, unless it is said.
DOTENV: Final = ".env"

_NO: Final = ("false", "no", "n", "off")

#: Files with values for a mapping of a service, and that mapping.
_FILES: Final = (("env_file", "environment"), ("label_file", "labels"))


def load_environment(
    folder: str, files: Sequence[str], outer: Environment, findings: Diagnostics
) -> dict[str, str]:
    """The variables for the stack files of a folder; those of ``outer`` win. Raises StackError."""
    default = Path(folder, DOTENV)
    values: dict[str, str] = {}
    for file in files or ([str(default)] if default.is_file() else []):
        lines = dotenv.parse_dotenv(*_text(file), values | dict(outer), findings, defaults={})
        values |= {name: value for name, value, _ in lines if value is not None}
    return values | dict(outer)


def locate_env_file(file: str, folder: str, findings: Diagnostics) -> str:
    """A file of the command line: where the command runs, or else beside the stack file."""
    in_folder = Path(folder, file)
    if Path(file).exists() or not in_folder.exists():
        return file
    message = f"there is no such file here; {display_name(str(in_folder))} is taken"
    findings.warn(SourceLocation(SourceFile(display_name(file))), "", message)
    return str(in_folder)


def _text(file: str) -> tuple[SourceFile, str]:
    text = decode_text(read_file(file), display_name(file))
    return SourceFile(display_name(file), lines_of(text)), text


def inline_env_files(services: YamlNode, environ: Environment, findings: Diagnostics) -> YamlNode:
    """Services that name no such files any more, and have the values instead.

    A key alone has the value of the environment. Without one it has none: then the container does
    not get the variable, not even by its image. In a file such a key means nothing.
    """
    return _EnvFileInliner(environ, findings).inline(services)


class _EnvFileInliner:
    def __init__(self, environ: Environment, findings: Diagnostics) -> None:
        self._environ = environ
        self._findings = findings
        self._count = 0
        #: Files without a variable in them, which say the same to every service.
        self._file_cache: dict[tuple[str, bool], dict[str, Variable]] = {}

    def inline(self, services: YamlNode) -> YamlNode:
        resolved = {
            name: self._service(node, f"services.{name}") if node.fields else node
            for name, node in services.fields.items()
        }
        return services.with_value(resolved) if resolved else services

    def _service(self, service: YamlNode, path: str) -> YamlNode:
        fields, keys = dict(service.fields), dict(service.keys)
        for files, values in _FILES:
            file_list, inline = fields.pop(files, None), fields.get(values)
            if inline is not None and values == "environment":
                inline = self._inherit_values(inline)
            defaults = {
                name: value.text
                for name, value in (
                    pairs_to_mapping(inline).fields if inline and values == "environment" else {}
                ).items()
                if not value.empty
            }
            from_files = self._files(file_list, f"{path}.{files}", defaults) if file_list else []
            if not from_files and inline is None:
                continue
            keys.setdefault(values, keys.get(files, service.mark))
            fields[values] = merge_trees([*from_files, *([inline] if inline else [])], values)
        return YamlNode(service.mark, fields, keys={key: keys[key] for key in fields})

    def _inherit_values(self, values: YamlNode) -> YamlNode:
        """The variables, where keys without a value have that of the environment."""
        mapping = pairs_to_mapping(values)
        inherited = {
            name: YamlNode(node.mark, self._environ[name], self._environ[name])
            for name, node in mapping.fields.items()
            if node.empty and name in self._environ
        }
        return mapping.with_value(mapping.fields | inherited) if inherited else values

    def _files(self, file_list: YamlNode, path: str, defaults: dict[str, str]) -> list[YamlNode]:
        """The variables of each file, which may use the ``defaults`` of earlier ones."""
        is_list = isinstance(file_list.value, list)
        loaded = []
        for i, entry in enumerate(file_list.items if is_list else [file_list]):
            entry_path = f"{path}[{i}]" if is_list else path
            try:
                loaded.append(self._file(entry, defaults))
            except ValueError as exc:
                self._findings.report(entry.mark, entry_path, str(exc))
            except StackError as error:
                self._findings.adopt(error, entry.mark, entry_path)
        return loaded

    def _file(self, entry: YamlNode, defaults: dict[str, str]) -> YamlNode:
        """The variables of one file as a mapping. Raises ValueError, StackError."""
        if self._count > MAX_NODES:
            return YamlNode(entry.mark, {})  # too many, which is told already
        path_node = entry.fields.get("path", entry)
        if not path_node.text:
            raise ValueError("a path, or path: with required: and format:, is wanted")
        file = Path(path_node.mark.source.folder, path_node.text)
        required = entry.fields.get("required")
        if required is not None and required.text.lower() in _NO and not file.exists():
            return YamlNode(entry.mark, {})
        form = entry.fields.get("format")
        if form is not None and form.text != "raw":
            raise ValueError(f"the only format is raw, not {form.text}")
        variables = self._variables(str(file), defaults, raw=form is not None)
        defaults |= {name: variable.value or "" for name, variable in variables.items()}
        self._count += len(variables)
        if self._count > MAX_NODES:
            raise StackError(
                [Diagnostic(entry.mark, "", f"more than {MAX_NODES} values in such files")]
            )
        return YamlNode(
            entry.mark,
            {
                name: YamlNode(variable.mark, variable.value, variable.value or "")
                for name, variable in variables.items()
            },
            keys={name: variable.mark for name, variable in variables.items()},
        )

    def _variables(self, file: str, defaults: Environment, *, raw: bool) -> dict[str, Variable]:
        """The variables of a file that have a value. Raises StackError."""
        if (file, raw) in self._file_cache:
            return self._file_cache[file, raw]
        source, text = _text(file)
        lines = dotenv.parse_dotenv(
            source, text, self._environ, self._findings, defaults=defaults, raw=raw
        )
        by_name = {variable.name: variable for variable in lines if variable.value is not None}
        if raw or "$" not in text:
            self._file_cache[file, raw] = by_name
        return by_name
