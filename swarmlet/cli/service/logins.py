"""Finds the user's registry login where Docker's client keeps it."""

import base64
import json
import os
import subprocess
from pathlib import Path
from typing import Final

from swarmlet.cli.errors import BadValue
from swarmlet.model.json_types import Json

#: The key of Docker Hub in config.json, and in credential helpers.
HUB: Final = "https://index.docker.io/v1/"
_HUB_NAMES: Final = frozenset({"docker.io", "index.docker.io"})

#: Seconds for a credential helper, which may ask a person to unlock a keychain.
HELPER_TIMEOUT: Final = 120.0

#: The protocol of credential helpers fixes both texts.
_NOT_FOUND: Final = "credentials not found in native keychain"
_TOKEN_USER: Final = "<token>"  # noqa: S105 - it says that the secret is an identity token

#: A config.json in a variable, as CI systems set it. Its logins come first.
_VARIABLE: Final = "DOCKER_AUTH_CONFIG"

Login = dict[str, str]


def registry_of(image: str) -> str:
    """Return the key under which Docker's config.json stores the login for an image."""
    first, slash, _ = image.partition("/")
    has_registry = slash and ("." in first or ":" in first or first == "localhost")
    return first if has_registry and first not in _HUB_NAMES else HUB


def auth_header(image: str) -> dict[str, str]:
    """Build ``X-Registry-Auth`` for an image; empty without a login. Raises BadValue."""
    server = registry_of(image)
    login = _login_in_variable(server) or _login_in_config(server)
    if not login:
        return {}
    text = json.dumps({"serveraddress": server} | login)
    return {"X-Registry-Auth": base64.urlsafe_b64encode(text.encode()).decode()}


def _login_in_variable(server: str) -> Login:
    if not (text := os.environ.get(_VARIABLE)):
        return {}
    return _written_login(_parse_config(text, _VARIABLE), server, _VARIABLE)


def _config_file() -> Path:
    return Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json"


def read_docker_config() -> Json:
    """The settings of Docker's client; empty if it has none. Raises BadValue."""
    file = _config_file()
    try:
        text = file.read_text(encoding="utf-8-sig")
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as exc:
        raise BadValue(f"cannot read {file}", why=str(exc)) from exc
    return _parse_config(text, str(file))


def _login_in_config(server: str) -> Login:
    file = _config_file()
    config = read_docker_config()
    helpers = config.get("credHelpers") or {}
    if not isinstance(helpers, dict):
        raise BadValue(f"cannot read {file}", why="credHelpers is not a JSON object")
    # An empty entry takes one registry out of the credsStore.
    if helper := helpers.get(server, config.get("credsStore")):
        return _ask_helper(f"docker-credential-{helper}", server, file)
    return _written_login(config, server, str(file))


def _parse_config(text: str, place: str) -> Json:
    try:
        config = json.loads(text.strip() or "{}")
    except ValueError as exc:
        raise BadValue(f"cannot read {place}", why=str(exc)) from exc
    if not isinstance(config, dict):
        raise BadValue(f"cannot read {place}", why="it is not a JSON object")
    return config


# --- logins in the file -------------------------------------------------------------------------


def _written_login(config: Json, server: str, place: str) -> Login:
    try:
        return _parse_entry(_find_entry(config.get("auths") or {}, server))
    except (AttributeError, TypeError, ValueError) as exc:
        raise BadValue(
            f"cannot read the login for {server} in {place}",
            why=str(exc),
            advice=f"docker login {server}",
        ) from exc


def _find_entry(auths: Json, server: str) -> Json:
    """Find a registry's entry in ``auths``; an old key is a URL, whose host is compared."""
    if server in auths:
        return auths[server]
    return next((auths[key] for key in auths if _server_host(key) == _server_host(server)), {})


def _server_host(server: str) -> str:
    return server.rpartition("://")[2].partition("/")[0]


def _parse_entry(entry: Json) -> Login:
    if entry.get("identitytoken"):
        return {"identitytoken": str(entry["identitytoken"])}
    if entry.get("registrytoken"):
        return {"registrytoken": str(entry["registrytoken"])}
    if entry.get("auth"):
        user, _, password = base64.b64decode(entry["auth"], validate=True).decode().partition(":")
        return {"username": user, "password": password.rstrip("\0")}
    if entry.get("username"):
        return {"username": str(entry["username"]), "password": str(entry.get("password", ""))}
    return {}


# --- credential helpers -------------------------------------------------------------------------


def _ask_helper(program: str, server: str, file: Path) -> Login:
    """Get a login from a credential helper; empty if it has none. Raises BadValue."""
    failure = f"{program} gives no login for {server}"
    try:
        result = subprocess.run(  # noqa: S603 - the user's own configuration names the program
            [program, "get"],
            input=server.encode(),
            stdout=subprocess.PIPE,
            timeout=HELPER_TIMEOUT,
            check=False,
        )
    except (OSError, ValueError) as exc:
        raise BadValue(
            failure,
            why=f"{file} names this program, but it cannot be started: {exc}",
            advice="install it on the PATH, or take it out of that file and run docker login",
        ) from exc
    except subprocess.TimeoutExpired as exc:
        why = f"no answer within {HELPER_TIMEOUT:g} s"
        raise BadValue(failure, why=why, advice="unlock its keychain, and try again") from exc
    output = result.stdout.decode(errors="replace").strip()
    advice = f"docker login {server}"
    if result.returncode:
        if output == _NOT_FOUND:
            return {}
        raise BadValue(failure, why=output[:300] or f"status {result.returncode}", advice=advice)
    try:
        return _parse_helper_answer(json.loads(output))
    except (AttributeError, ValueError):
        # The output may hold the password, so it is not shown.
        raise BadValue(failure, why="its answer is not a JSON object", advice=advice) from None


def _parse_helper_answer(answer: Json) -> Login:
    user, secret = str(answer.get("Username") or ""), str(answer.get("Secret") or "")
    if user == _TOKEN_USER:
        return {"identitytoken": secret}
    return {"username": user, "password": secret} if user or secret else {}
