"""Parses the secret URL of a receiver of notifications. No error or description contains it."""

import base64
import re
from typing import Final, NamedTuple
from urllib.parse import SplitResult, unquote, unquote_to_bytes, urlsplit

MAX_URL: Final = 2_048
HIDDEN: Final = "[hidden]"

#: Names of receivers. No URL is a valid name.
RECEIVER_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_-]{0,39}")

_DISCORD: Final = re.compile(r"((ptb|canary)\.)?discord(app)?\.com")
_DISCORD_PATH: Final = re.compile(r"/api(/v\d+)?/webhooks/\d+/[\w-]+/?")


class ReceiverUrl(NamedTuple):
    parts: SplitResult
    host: str

    def __repr__(self) -> str:
        return self.shown

    @property
    def authority(self) -> str:
        """The value of the ``Host`` header."""
        return self.parts.netloc.rpartition("@")[2]

    @property
    def shown(self) -> str:
        """The scheme and the host, for lists."""
        mark = "…" if self._secret_label else ""
        return f"{self.parts.scheme}://{mark}{self.authority.removeprefix(self._secret_label)}/…"

    @property
    def _secret_label(self) -> str:
        """The first label of the host, if the URL has nothing else that could be its secret."""
        has_secret = self.parts.path.strip("/") or self.parts.query or self.parts.password
        return "" if has_secret else self.authority.partition(".")[0]

    @property
    def authorization(self) -> str:
        """The ``Authorization`` header: Basic for ``user:password@``, Bearer for ``:token@``."""
        user, password = self.parts.username, self.parts.password or ""
        if not user:
            return f"Bearer {unquote(password)}" if password else ""
        return f"Basic {base64.b64encode(unquote_to_bytes(f'{user}:{password}')).decode()}"

    @property
    def certain_form(self) -> str:
        """The form that the host is known to take; "" for other hosts."""
        if self.host == "hooks.slack.com" or _DISCORD.fullmatch(self.host):
            return "slack"
        return "ntfy" if self.host == "ntfy.sh" else ""

    @property
    def target(self) -> str:
        """The path and the query of a request. Discord takes Slack's form at a path of its own."""
        path = self.parts.path or "/"
        if _DISCORD.fullmatch(self.host) and _DISCORD_PATH.fullmatch(path):
            path = f"{path.rstrip('/')}/slack"
        return f"{path}?{self.parts.query}" if self.parts.query else path

    def hide_in(self, text: str) -> str:
        """A text without the secret parts of the URL, which error pages often repeat."""
        parts = self.parts
        values = (pair.partition("=")[2] or pair for pair in parts.query.split("&"))
        login = (parts.username or "", parts.password or "", self.authorization.partition(" ")[2])
        words = {*parts.path.split("/"), *values, *login, self._secret_label}
        words |= set(map(unquote, words))
        secrets = sorted((word for word in words if len(word) > 2), key=len, reverse=True)
        pattern = "|".join(map(re.escape, secrets))
        return re.sub(pattern, HIDDEN, text, flags=re.IGNORECASE) if secrets else text


def parse_receiver_url(text: str) -> ReceiverUrl:
    """Parse a URL. Raises ValueError."""
    if len(text) > MAX_URL:
        raise ValueError(f"the URL has more than {MAX_URL} characters")
    if not re.fullmatch(r"[!-~]*", text):
        raise ValueError("the URL has a space, a line break or a character beyond ASCII")
    expected = ValueError("expected a URL such as https://hooks.example.com/SECRET")
    try:
        parts = urlsplit(text)
        host, port = parts.hostname or "", parts.port
        host.encode("idna")
    except ValueError:
        raise expected from None
    if parts.scheme not in {"http", "https"} or not re.fullmatch(r"[\w.:-]+", host) or port == 0:
        raise expected
    if "#" in text:
        raise ValueError("the URL has a #, which no request sends; in a password, write %23")
    url = ReceiverUrl(parts, host)
    if not re.fullmatch(r"(\w+ [!-~]+)?", url.authorization):
        raise ValueError("the token in the URL has a space or a character beyond ASCII")
    return url
