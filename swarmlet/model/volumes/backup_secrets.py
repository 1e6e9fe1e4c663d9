"""Parses the password and the keys of a backup location.

No message here quotes a value. People write them as for a shell, in a secret or in a file for
``--env-file``. What swarmlet stores and sends has the *exact form*: all that follows ``NAME=`` is
the value. Releases up to 0.5 read every secret in that way, so their repositories may have quotes
or a comment in the password.
"""

import codecs
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

PASSWORD: Final = "RESTIC_PASSWORD"  # noqa: S105 - a variable's name

#: For plain restic, this names a file with a private CA. A secret holds the certificates instead.
CA_KEY: Final = "RESTIC_CACERT"

_S3_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_REGION: Final = "AWS_DEFAULT_REGION"

SECRET_KEYS: Final = (PASSWORD, *_S3_KEYS, _REGION, CA_KEY)

_OTHER_REGION_NAMES: Final = frozenset({"AWS_REGION", "REGION"})

#: These have no effect on plain restic either, once its command names the place.
_IGNORED: Final = frozenset(
    {"RESTIC_REPOSITORY", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "ENDPOINT_URL", "OUTPUT"}
)

_GIVE_PASSWORD: Final = f"write the password itself: {PASSWORD}=…"
_REFUSED: Final = {
    "RESTIC_PASSWORD_FILE": f"nodes read no such file; {_GIVE_PASSWORD}",
    "RESTIC_PASSWORD_COMMAND": f"nodes run no such command; {_GIVE_PASSWORD}",
    "AWS_SESSION_TOKEN": "such keys expire, and the backups would stop; create lasting keys",
    "AWS_PROFILE": f"nodes have no profiles; write its keys as {' and '.join(_S3_KEYS)}",
    "B2_ACCOUNT_ID": f"Backblaze is reached by S3; call it {_S3_KEYS[0]}",
    "B2_ACCOUNT_KEY": f"Backblaze is reached by S3; call it {_S3_KEYS[1]}",
}

#: The first line of a secret in the exact form, if its values would else be read in another way.
#: Older releases skip it as a comment.
_EXACT: Final = b"# exact values\n"

_CERTIFICATE: Final = re.compile(
    rb"(?:\xef\xbb\xbf)?-----BEGIN CERTIFICATE-----\s([A-Za-z0-9+/=\s]+)-----END CERTIFICATE-----"
)
_ASSIGNMENT: Final = re.compile(r"[ \t]*(?P<export>export[ \t]+)?(?P<name>\w+)[ \t]*=(?P<text>.*)")
_PROFILE: Final = re.compile(r"\s*\[[\w .@-]+\]\s*")
_NO_VALUE: Final = re.compile(r"\s*([#;].*|set [-+][a-z]+( \w+)?|export( +[A-Z0-9_]+)+)?\s*")

#: A part of a shell's word that needs no variable and no command.
_PART: Final = re.compile(
    r"""'(?P<single>[^']*)'
      | "(?P<double>(?:[^"\\$`]|\\.|\$(?=[ "]))*)"
      | \\(?P<escaped>.)
      | (?P<plain>[^ \t'"\\$`;&|<>()])""",
    re.VERBOSE,
)
_AFTER_WORD: Final = re.compile(r"[ \t]*;?([ \t]+(#.*)?)?")

#: What a shell acts on outside of quotes: its signs, a pair of quotes, a home, a further variable.
_SHELL_SYNTAX: Final = re.compile(r"""\$.|[`\\;&|<>()]|'.*'|".*"|(^|:)~(/|$)|[ \t]\w+=""")
_TYPOGRAPHIC_QUOTES: Final = tuple("\u201c\u201d\u201e\u2018\u2019\u201a\u00ab\u00bb")
_QUOTES: Final = ("'", '"')


class _Value(NamedTuple):
    text: str
    #: Why its writer may have meant something else, with the way out.
    doubt: str = ""


class _Setting(NamedTuple):
    value: str
    #: The doubt about the value, with its line.
    doubt: str = ""


def parse_backup_secret(
    data: bytes, repository: str, defaults: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Parse a secret's ``NAME=VALUE`` lines as restic's environment. Raises ValueError.

    PEM certificates may stand between the lines. They become the value of CA_KEY. ``defaults`` are
    parsed values for what the secret lacks.
    """
    values = {**(defaults or {}), **given_values(data)}
    required = [PASSWORD]
    if repository.startswith("s3:"):
        required += _S3_KEYS
    for name in required:
        if not values.get(name):
            raise ValueError(f"the secret needs a line {name}=…")
    return values


def given_values(data: bytes) -> dict[str, str]:
    """The values that a secret has, even if a place needs more. Raises ValueError."""
    values = {name: each.value for name, each in _settings(data).items() if name != CA_KEY}
    # A node opens no file that a secret names: a deployer could name any, and a new node lacks it.
    if missing_ca_file(data):
        raise ValueError(
            f"nodes do not read the file that {CA_KEY} names; put its certificates into the "
            "secret: cat backup.env ca.pem | swarmlet secret create NAME -"
        )
    if bodies := _CERTIFICATE.findall(as_utf8(data)):
        values[CA_KEY] = "".join(map(_as_pem, bodies))
    return values


def password_in(data: bytes) -> str:
    """The password in a backup's secret; "" if it has none. Raises ValueError."""
    return _settings(data).get(PASSWORD, _Setting("")).value


def missing_ca_file(data: bytes) -> str:
    """The path of the CA file that a secret names; "" if the secret contains certificates."""
    if _CERTIFICATE.search(as_utf8(data)):
        return ""
    return _settings(data).get(CA_KEY, _Setting("")).value


def doubt_about(data: bytes) -> str:
    """Why a secret is too ambiguous to create a repository with, or "".

    Raises ValueError. A value that a shell would change is taken as it stands, so that existing
    repositories open. A new one would get a password that plain restic, with the same file, does
    not find.
    """
    doubts = (each.doubt for name, each in _settings(data).items() if name != CA_KEY)
    return next(filter(None, doubts), "")


def is_plain_password(password: str) -> bool:
    """Whether a password can be typed, and has no quotes or spaces around it."""
    return password == password.strip(" '\"") and password.isprintable()


def has_password_line(data: bytes) -> bool:
    """Whether ``data`` sets ``RESTIC_PASSWORD``, and so looks like the secret of a backup."""
    assignments = filter(None, map(_ASSIGNMENT.fullmatch, _lines(as_utf8(data))))
    return any(each["name"].upper() == PASSWORD for each in assignments)


def reveals(data: bytes, password: str) -> bool:
    """Whether ``data`` contains the password as a whole line, or as a variable's value."""
    for line in _lines(as_utf8(data)):
        readings = [line, line.strip()]
        if assignment := _ASSIGNMENT.fullmatch(line):
            readings += [assignment["text"], _read_value(assignment).text]
        if password in readings:
            return True
    return False


def as_utf8(data: bytes) -> bytes:
    """A text file without a byte order mark, also if Windows has saved it as UTF-16."""
    with suppress(UnicodeDecodeError):
        if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            return data.decode("utf-16").encode()
        if re.match(rb"([^\0]\0){4}", data):
            return data.decode("utf-16-le").encode()
        if re.match(rb"(\0[^\0]){4}", data):
            return data.decode("utf-16-be").encode()
    return data.removeprefix(codecs.BOM_UTF8)


# --- the exact form -----------------------------------------------------------------------------


def format_backup_secret(values: Mapping[str, str]) -> bytes:
    """The secret that :func:`parse_backup_secret` reads as these values, in every release."""
    lines = [f"{name}={value}\n" for name, value in values.items() if name != CA_KEY]
    return exact("".join([*lines, values.get(CA_KEY, "")]).encode(errors="surrogateescape"))


def exact(data: bytes) -> bytes:
    """Mark a secret's values as literal, if they would be read differently without the mark.

    Release 0.5 stores and sends such secrets without it.
    """
    if data.startswith(_EXACT):
        return data
    with suppress(ValueError):  # its reader reports that, with the right number of the line
        if _settings(data) != _settings(_EXACT + data):
            return _EXACT + data
    return data


def earlier_password(data: bytes) -> str:
    """The password as releases up to 0.5 read it in a secret, if today's differs; else ""."""
    prefix = f"{PASSWORD}="
    texts = [line.removeprefix(prefix) for line in _lines(data) if line.startswith(prefix)]
    return _if_read_differently_today(texts[-1], data) if texts else ""


def earlier_file_password(data: bytes) -> str:
    """The password as release 0.5 read it in an ``--env-file``, if today's differs; else ""."""
    assignments = filter(None, map(_ASSIGNMENT.fullmatch, _lines(data)))
    texts = [each["text"] for each in assignments if each["name"] == PASSWORD]
    if not texts or not is_plain_password(texts[-1]):
        return ""  # it read quotes as a shell does, and refused the rest
    return _if_read_differently_today(texts[-1], data)


def _if_read_differently_today(password: str, data: bytes) -> str:
    try:
        return "" if password == password_in(data) else password
    except ValueError:
        return ""  # those releases refused it too


# --- lines and values ---------------------------------------------------------------------------


def _lines(data: bytes) -> Iterator[str]:
    # The line breaks of certificates stay, so that an error has the right line's number.
    text = _CERTIFICATE.sub(lambda block: b"\n" * block[0].count(b"\n"), data)
    for line in text.splitlines():
        # Each of the files that were joined with cat may have a byte order mark.
        yield line.removeprefix(codecs.BOM_UTF8).decode(errors="surrogateescape")


def _settings(data: bytes) -> dict[str, _Setting]:
    is_exact = data.startswith(_EXACT)
    settings: dict[str, _Setting] = {}
    has_profile = False
    for number, line in enumerate(_lines(as_utf8(data)), 1):
        where = f"line {number} of the secret"
        if _PROFILE.fullmatch(line):
            if has_profile:  # the last one would win, and may be another account's
                raise ValueError(f"{where} begins a second profile; keep only that of the backups")
            has_profile = True
            continue
        if _NO_VALUE.fullmatch(line):
            continue
        assignment = _require_assignment(line, where)
        name = assignment["name"].upper()
        value = _Value(assignment["text"]) if is_exact else _read_value(assignment)
        setting = _Setting(value.text, value.doubt and f"{where}: {name} {value.doubt}")
        if name in _OTHER_REGION_NAMES:
            settings.setdefault(_REGION, setting)
        elif name in SECRET_KEYS:
            settings[name] = setting
    return settings


def _require_assignment(line: str, where: str) -> re.Match[str]:
    if line.startswith("-----BEGIN"):
        raise ValueError(
            f"{where} begins no complete certificate; a private CA needs "
            "only its blocks from BEGIN CERTIFICATE to END CERTIFICATE, and no key"
        )
    if "\0" in line:
        raise ValueError(f"{where} is no plain text; save the file as UTF-8")
    assignment = _ASSIGNMENT.fullmatch(line)
    name = assignment["name"].upper() if assignment else ""
    if name in _REFUSED:
        raise ValueError(f"{where} has {name}, but {_REFUSED[name]}")
    # An unknown name is not quoted: the line may be a password with a = in it.
    if assignment is None or name not in {*SECRET_KEYS, *_OTHER_REGION_NAMES, *_IGNORED}:
        raise ValueError(f"{where} must be NAME=VALUE with one of {', '.join(SECRET_KEYS)}")
    return assignment


def _read_value(assignment: re.Match[str]) -> _Value:
    """Read an assignment's value as a shell would. An ambiguous value stays as written."""
    written = assignment["text"]
    if written.lstrip(" \t").startswith(_QUOTES):
        value = _read_quoted(written)
    else:
        value = _read_bare(written, is_exported=bool(assignment["export"]))
    if written and not value.text and assignment["name"].upper() == PASSWORD:
        return _Value(written, "is empty; write the password after the =")
    if not value.text.isprintable():
        return _Value(value.text, "has a character that cannot be seen or typed; type it anew")
    return value


def _read_quoted(written: str) -> _Value:
    text = written.lstrip(" \t")
    parts = []
    position = 0
    while part := _PART.match(text, position):
        if part["double"]:
            parts.append(re.sub(r'\\([\\"$`])', r"\1", part["double"]))
        else:
            parts.append(part["single"] or part["escaped"] or part["plain"] or "")
        position = part.end()
    if _AFTER_WORD.fullmatch(text, position):
        return _Value("".join(parts))
    return _Value(
        written,
        "has an open quote, or something that a shell would interpret; "
        "write the value itself in single quotes: '…'",
    )


def _read_bare(written: str, *, is_exported: bool) -> _Value:
    text = re.split(r"[ \t]#", written, maxsplit=1)[0].strip(" \t")
    if text.startswith(_TYPOGRAPHIC_QUOTES):
        return _Value(text, "has typographic quotes; write straight ones: '…'")
    # After export, a shell silently takes only the first word.
    if _SHELL_SYNTAX.search(text) or (is_exported and " " in text):
        return _Value(
            text,
            "has something that a shell would interpret; "
            "write the value itself in single quotes: '…'",
        )
    return _Value(text)


def _as_pem(body: bytes) -> str:
    lines = ["-----BEGIN CERTIFICATE-----", *body.decode().split(), "-----END CERTIFICATE-----"]
    return "".join(f"{line}\n" for line in lines)
