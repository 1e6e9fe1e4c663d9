"""Settings of the daemon: one frozen struct; flags win over environment, file and default."""

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from swarmlet.errors import InvalidInput

#: The default path of the daemon's settings.
DEFAULT_FILE: Final = Path("/etc/swarmlet/swarmletd.toml")

#: The file in the state directory with the source code of the running daemon.
SOURCES: Final = "sources"

ENV_PREFIX: Final = "SWARMLET_"

LOG_FORMATS: Final = ("console", "json")
LOG_LEVELS: Final = ("debug", "info", "warning", "error")

#: Settings with a fixed set of values. Flags are checked by click, the other sources here.
_CHOICES: Final = {"log_format": LOG_FORMATS, "log_level": LOG_LEVELS}


class DaemonConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the daemon. Paths are absolute.

    ``advertise_addr`` is the default for ``init`` and ``join``; "" means the address of the default
    route. A member that is started with another value changes its address. ``managers``
    (``host[:port],…``) are tried when none of the known managers answers. ``api_addr``
    (``host:port``) is where a manager serves the API to clients with a certificate. ``api_names``
    are further names and addresses of that API, separated by commas. ``metrics_addr``
    (``host:port``) serves metrics over plain HTTP, without authentication, and ``web_addr`` the web
    page. For these addresses, "off" closes the port, and "" follows the cluster's setting.
    ``default_acme_directory`` is the CA of routes in a cluster that names none. Only
    ``swarmlet daemon`` turns "" into a public CA.
    """

    state_dir: str = "/var/lib/swarmlet"
    socket: str = "/run/swarmlet/swarmlet.sock"
    engine_socket: str = "/var/run/docker.sock"
    advertise_addr: str = ""
    listen_addr: str = ""
    managers: str = ""
    api_addr: str = ""
    api_names: str = ""
    metrics_addr: str = ""
    web_addr: str = ""
    default_acme_directory: str = ""
    log_format: str = "console"
    log_level: str = "info"


class LoadedConfig(msgspec.Struct, frozen=True):
    """Settings, and where each came from: ``flag``, ``environment``, a file's path, ``default``."""

    config: DaemonConfig
    sources: dict[str, str]


def load(flags: Mapping[str, str | None], env: Mapping[str, str], file: Path) -> LoadedConfig:
    """Merge the daemon's settings from flags, environment, file and defaults, in that priority.

    Raises InvalidInput for an unknown key or value, or a file that cannot be read.
    """
    fields = DaemonConfig.__struct_fields__
    values: dict[str, str] = {}
    sources = dict.fromkeys(fields, "default")
    layers = (
        (str(file), _read(file, fields)),
        (
            "environment",
            {k: v for k in fields if (v := env.get(ENV_PREFIX + k.upper())) is not None},
        ),
        ("flag", {k: v for k, v in flags.items() if v is not None}),
    )
    for source, layer in layers:
        for key, value in layer.items():
            values[key] = value
            sources[key] = source
    for key in ("api_addr", "metrics_addr", "web_addr"):
        if values.get(key) == "":  # an explicit "" has always closed the port
            values[key] = "off"
    for key, choices in _CHOICES.items():
        if key in values and values[key] not in choices:
            choice_list = f"{', '.join(choices[:-1])} and {choices[-1]}"
            raise InvalidInput(f"{key} is {values[key]!r}; {choice_list} are known")
    return LoadedConfig(DaemonConfig(**values), sources)


def _read(file: Path, fields: tuple[str, ...]) -> dict[str, str]:
    try:
        text = file.read_text(encoding="utf-8-sig")
        data = tomllib.loads(text)
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as exc:  # not UTF-8, or not TOML
        raise InvalidInput(f"{file} cannot be read: {exc}") from exc
    for key, value in data.items():
        if key not in fields:
            raise InvalidInput(f"{file}: unknown setting {key!r}; known are {', '.join(fields)}")
        if not isinstance(value, str):
            raise InvalidInput(f"{file}: {key} must be a string")
    return data
