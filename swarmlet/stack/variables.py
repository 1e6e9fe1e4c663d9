"""Loads variables from the environment, ``.env``, and the ``env_file`` of services."""

import re
from collections import ChainMap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.model.origins import DOTENV_SUFFIX
from swarmlet.stack.env_lines import AS_WRITTEN, EnvLines, unreadable_lines
from swarmlet.stack.interpolation import MAX_FILLED, TOO_LONG, substitute, variable_use
from swarmlet.stack.load import MAX_NODES, Locator, YamlNode, decode_text, display_name, read_file
from swarmlet.stack.merge import merge_trees, pairs_to_mapping
from swarmlet.stack.problems import (
    Diagnostic,
    Diagnostics,
    Lack,
    SourceFile,
    SourceLocation,
    StackError,
    VariableUse,
    lines_of,
)

# --- env files ----------------------------------------------------------------------------------
# Files of variables (``.env``, ``env_file``), as Compose reads them: ``KEY=VALUE`` lines.
#
# A value is unquoted, up to `` #``; or in single quotes, where nothing is special; or in double
# quotes, with ``\n`` and other escapes. Outside single quotes, variables are expanded from the
# environment, then from earlier lines. A key alone gets its value from the environment.
#
# Passwords may contain any character. So an unclosed quote, ``$1`` and an unset ``$word`` are kept
# literally, with a warning. ``${WORD}`` is always a variable, and empty if it is unset.

_ESCAPED: Final = re.compile(r"\\(.)", re.DOTALL)
_ESCAPES: Final = {
    "n": "\n",
    "t": "\t",
    "r": "\r",
    "a": "\a",
    "b": "\b",
    "f": "\f",
    "v": "\v",
    "\\": "\\",
    '"': '"',
    "$": "$$",
}


class Variable(NamedTuple):
    """A variable of an env file. ``value`` is None for a bare name that the environment lacks."""

    name: str
    value: str | None
    mark: SourceLocation


def parse_dotenv(
    source: SourceFile,
    text: str,
    environ: Mapping[str, str],
    findings: Diagnostics,
    *,
    defaults: Mapping[str, str],
    raw: bool = False,
) -> list[Variable]:
    """Parse the variables of an env file. Raises StackError.

    Values may refer to ``environ``, to earlier lines, and to the ``defaults`` of earlier files.
    ``raw`` takes each value literally, as ``docker run --env-file`` does.
    """
    parsed: list[Variable] = []
    values: dict[str, str] = {}
    scope = ChainMap(dict(environ), values, dict(defaults))
    length = 0
    for line in EnvLines(source, text, findings, raw=raw):
        value = line.value
        if value is None:
            value = environ.get(line.name)
        elif not line.literal:
            value = _expand(line.name, value, line.mark, scope, findings)
        if value is not None and not raw:
            values[line.name] = value
            length += len(value)
        if length > MAX_FILLED:
            raise StackError([Diagnostic(line.mark, line.name, TOO_LONG)])
        parsed.append(Variable(line.name, value, line.mark))
    return parsed


def _expand(
    name: str, written: str, mark: SourceLocation, values: Mapping[str, str], findings: Diagnostics
) -> str:
    if written.startswith("'"):
        return written[1:-1].replace("\\'", "'")
    text = written
    if written.startswith('"'):
        text = _ESCAPED.sub(lambda match: _ESCAPES.get(match[1], match[0]), written[1:-1])

    # What follows a dollar sign may be a part of a password.
    is_private = mark.source.is_private
    missing: set[str] = set()

    def unset(variable: str) -> None:
        missing.add(variable)
        if is_private:
            findings.warn(mark, name, "a variable in its value is not set and counts as empty")
        else:
            findings.warn_of_unset(mark, name, variable)

    warnings: list[str] = []
    try:
        value = substitute(text, values, unset, warnings)
    except ValueError as exc:
        findings.report(mark, name, "its variables cannot be filled in" if is_private else str(exc))
        return ""
    findings.variable_uses[mark.sort_key] = variable_use(text, values, missing)
    if warnings:
        reason = "a $ in it names no variable that is set" if is_private else warnings[0]
        findings.warn(mark, name, f"{reason}; {AS_WRITTEN}")
    return value


# --- variables ----------------------------------------------------------------------------------

Environment = Mapping[str, str]

#: The default env file for the variables in stack files.
DOTENV: Final = ".env"

_NO: Final = ("false", "no", "n", "off")

#: The keys that name files, each with the mapping that those files fill.
_FILES: Final = (("env_file", "environment"), ("label_file", "labels"))


def load_environment(
    folder: str,
    files: Sequence[str],
    outer: Environment,
    findings: Diagnostics,
    locate: Locator = str,
) -> dict[str, str]:
    """Load ``files`` or ``.env``; the process environment ``outer`` wins. Raises StackError."""
    default = str(Path(folder, DOTENV))
    values: dict[str, str] = {}
    for file in files or ([default] if Path(locate(default)).is_file() else []):
        lines = parse_dotenv(*_text(file, locate), values | dict(outer), findings, defaults={})
        values |= {name: value for name, value, _ in lines if value is not None}
        for name, value, mark in lines:
            use = findings.variable_uses.get(mark.sort_key, VariableUse())
            findings.emptied.discard(name)
            is_empty = not outer.get(name, value)
            if is_empty and Lack.REQUIRED in dict(use.lacking).values():
                findings.emptied.add(name)
    return values | dict(outer)


def locate_env_file(file: str, folder: str, findings: Diagnostics) -> str:
    """Find an ``--env-file``: in the working directory, or else beside the stack file."""
    in_folder = Path(folder, file)
    if Path(file).exists() or not in_folder.exists():
        return file
    message = f"there is no such file here; {display_name(str(in_folder))} is taken"
    findings.warn(SourceLocation(SourceFile(display_name(file))), "", message)
    return str(in_folder)


def _text(file: str, locate: Locator) -> tuple[SourceFile, str]:
    data = read_file(file, locate)
    if (place := locate(file)) != file and place.endswith(DOTENV_SUFFIX):
        return stored_text(Path(place).name, data)
    text = decode_text(data, display_name(file))
    return SourceFile(display_name(file), lines_of(text)), text


def stored_text(config: str, data: bytes) -> tuple[SourceFile, str]:
    """The ``.env`` that the cluster keeps in a config. Raises StackError.

    No message quotes it: a pipeline cannot mask a password that it was never given.
    """
    source = SourceFile(f"config {config}", is_private=True)
    if reasons := unreadable_lines(data):  # release 0.6 has stored it unchecked
        message = f"{reasons[0]}; an admin must remove this config, and store a corrected file"
        raise StackError([Diagnostic(SourceLocation(source), "", message)])
    return source, decode_text(data, source.name)


def inline_env_files(
    services: YamlNode, environ: Environment, findings: Diagnostics, locate: Locator
) -> YamlNode:
    """Replace each service's ``env_file`` and ``label_file`` with the values of those files.

    A bare name in ``environment`` gets its value from ``environ``. If it is unset there, the
    container does not get the variable, even from its image; in a file, such a name is ignored.
    """
    return _EnvFileInliner(environ, findings, locate).inline(services)


def inherit_values(values: YamlNode, environ: Environment) -> YamlNode:
    """Fill in the variables that have no value from the environment."""
    mapping = pairs_to_mapping(values)
    inherited = {
        name: YamlNode(node.mark, environ[name], environ[name])
        for name, node in mapping.fields.items()
        if node.empty and name in environ
    }
    return mapping.with_value(mapping.fields | inherited) if inherited else values


class _EnvFileInliner:
    def __init__(self, environ: Environment, findings: Diagnostics, locate: Locator) -> None:
        self._environ = environ
        self._locate = locate
        self._findings = findings
        self._count = 0
        #: Cache of the files that refer to no variable, and so are the same for every service.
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
                inline = inherit_values(inline, self._environ)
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

    def _files(self, file_list: YamlNode, path: str, defaults: dict[str, str]) -> list[YamlNode]:
        """Load each file of an ``env_file`` or ``label_file`` list; report those that fail."""
        is_list = isinstance(file_list.value, list)
        loaded = []
        for i, entry in enumerate(file_list.items if is_list else [file_list]):
            if entry.value == "":
                continue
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
            return YamlNode(entry.mark, {})  # too many, which is already reported
        path_node = entry.fields.get("path", entry)
        if not path_node.text:
            raise ValueError("a path, or path: with required: and format:, is wanted")
        file = Path(path_node.mark.source.folder, path_node.text)
        required = entry.fields.get("required")
        is_optional = required is not None and required.text.lower() in _NO
        if is_optional and not Path(self._locate(str(file))).exists():
            return YamlNode(entry.mark, {})
        form = entry.fields.get("format")
        if form is not None and form.text not in ("raw", ""):
            raise ValueError(f"the only format is raw, not {form.text}")
        variables = self._variables(str(file), defaults, raw=form is not None and not form.blank)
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
        source, text = _text(file, self._locate)
        lines = parse_dotenv(
            source, text, self._environ, self._findings, defaults=defaults, raw=raw
        )
        by_name = {variable.name: variable for variable in lines if variable.value is not None}
        if raw or "$" not in text:
            self._file_cache[file, raw] = by_name
        return by_name
