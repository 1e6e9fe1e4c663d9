"""Reads restic's error output, from 0.12 to 0.18. Before 0.17, every failure has the status 1."""

import re
from collections import Counter
from typing import Final, NamedTuple

#: The answers that a file of a folder, or a file or a bucket of an S3 server, is not there.
_NO_FILE: Final = "no such file or directory"
_NO_OBJECT: Final = re.compile(
    r"NoSuch(Key|Bucket)|(key|bucket)\b.{0,70}(does not exist|not found)", re.IGNORECASE
)
_REFUSED: Final = re.compile(
    r"access ?denied|forbidden|permission denied|access key|signature|cap exceeded", re.IGNORECASE
)
_UNTRUSTED: Final = re.compile(r"x509: .*")

#: What a file with other content than restic has written causes.
_GARBLED: Final = re.compile(
    "invalid data returned|ciphertext verification failed|wrong data|nonce is invalid"
)

#: What a snapshot causes whose data the index does not know.
_UNINDEXED: Final = re.compile(
    r"not found in (the )?(repository|index)|blob <\S+> not found|Unknown blob"
)

#: A request to the store that has failed, and its reason. restic may still repeat it with success.
_FAILED_REQUEST: Final = re.compile(
    r"^((?:Load|List|Stat|Save|Remove)\(.*?\)) (?:returned error, retrying after \S+|failed:) (.*)",
    re.MULTILINE,
)

#: So many equal answers to one request are the store's last word. restic goes on for minutes.
_ENOUGH_TRIES: Final = 3

_NO_CONFIG: Final = re.compile(r"(?:unable to open config file|Stat\(<config/>\) [^:]*): (.*)")
_LEFT_OUT: Final = re.compile(
    r"^(?:could not load snapshot |Ignoring \")([0-9a-f]{8,64})(.*)", re.MULTILINE
)
_MISSING_PACK: Final = re.compile(
    r"^pack ([0-9a-f]{8,64}): (?:does not exist|unexpected file size)", re.MULTILINE
)
_BAD_PACK: Final = re.compile(
    r"^(?:Pack ID does not match, want |pack (?=\w+ contains \d+ errors))([0-9a-f]{8,64})(.*)",
    re.MULTILINE,
)

#: Lines that suggest a cause or a remedy which restic has not checked.
_GUESS: Final = re.compile(r"Is there a repository at the following location\?\n.*")

_MAX_QUOTED: Final = 400


def _is_refusal(reason: str) -> bool:
    return _NO_FILE not in reason and _REFUSED.search(reason) is not None


def _is_absent(reason: str) -> bool:
    """Whether an answer clearly says that a file does not exist. Unclear errors do not count."""
    # An access key that "does not exist" is a refusal.
    return _NO_FILE in reason or (bool(_NO_OBJECT.search(reason)) and not _is_refusal(reason))


def has_no_config(errors: str) -> bool:
    """Whether the store has clearly answered that the repository's first file does not exist."""
    reasons = _NO_CONFIG.findall(errors)
    return bool(reasons) and _is_absent(reasons[-1])


def is_wrong_password(errors: str) -> bool:
    return "wrong password or no key found" in errors


def is_locked(errors: str) -> bool:
    return "already locked" in errors


def is_garbled(errors: str) -> bool:
    return _GARBLED.search(errors) is not None


def has_store_failed(errors: str) -> bool:
    """Whether a request has failed for another reason than a missing or garbled file."""
    reasons = (reason for _, reason in _FAILED_REQUEST.findall(errors))
    return any(not (_is_absent(reason) or is_garbled(reason)) for reason in reasons)


def shows_damage(errors: str) -> bool:
    """Whether restic could open a repository, and has met missing or garbled data in it."""
    if _NO_CONFIG.search(errors):
        return False
    requests = _FAILED_REQUEST.findall(errors)
    has_missing_file = any(_is_absent(reason) for _, reason in requests)
    return has_missing_file or is_garbled(errors) or _UNINDEXED.search(errors) is not None


def may_be_damage(errors: str) -> bool:
    """Whether restic's errors may mean damage, so that the repository should be checked.

    Unknown errors count too, unless they blame the store.
    """
    if shows_damage(errors):
        return True
    is_store_to_blame = _NO_CONFIG.search(errors) is not None or has_store_failed(errors)
    return bool(errors.strip()) and not is_store_to_blame


def may_be_only_the_index(errors: str) -> bool:
    """Whether restic's errors may come from a damaged index alone, with the data intact."""
    has_bad_index = any(is_garbled(line) for line in errors.splitlines() if "index" in line)
    return has_bad_index or _UNINDEXED.search(errors) is not None


def is_hopeless(errors: str) -> bool:
    """Whether the store keeps refusing one request, or keeps saying that its file is not there."""
    tries = Counter(
        request
        for request, reason in _FAILED_REQUEST.findall(errors)
        if _is_absent(reason) or _is_refusal(reason)
    )
    return max(tries.values(), default=0) >= _ENOUGH_TRIES


def left_out_snapshots(errors: str) -> dict[str, bool]:
    """The snapshots that restic has left out of a list, and whether each is garbled."""
    return {ident: is_garbled(reason) for ident, reason in _LEFT_OUT.findall(errors)}


def is_list_cut(errors: str) -> bool:
    """Whether restic's list of snapshots is incomplete, because it failed while listing."""
    return "could not load snapshots" in errors


class CheckFindings(NamedTuple):
    """What a failed ``restic check`` has found. Packs are restic's files of data."""

    #: The packs that the index has, and that the store lacks or has with another size.
    missing: frozenset[str]
    #: The packs whose content has changed.
    altered: frozenset[str]
    #: The index does not fit the packs, so a new one may help, and cannot be worse.
    has_stale_index: bool
    #: restic's own first complaint.
    complaint: str


def findings(errors: str) -> CheckFindings | None:
    """The damage that a failed check has proved; None if the store has only failed to answer."""
    missing = frozenset(_MISSING_PACK.findall(errors))
    altered = frozenset(
        ident
        for ident, reason in _BAD_PACK.findall(errors)
        # A download that breaks off is also reported as errors in its pack.
        if ident not in missing and "download" not in reason
    )
    has_stale_index = bool(missing) or may_be_only_the_index(errors)
    has_verdict = "repository contains errors" in errors and not has_store_failed(errors)
    if not (has_stale_index or altered or has_verdict):
        return None
    return CheckFindings(
        missing, altered, has_stale_index, quote(errors.strip().partition("\n")[0])
    )


def quote(errors: str) -> str:
    """Restic's errors on one line, without repetitions and guesses."""
    lines = _FAILED_REQUEST.sub(r"\1: \2", _GUESS.sub("", errors)).splitlines()
    return " ".join(" ".join(dict.fromkeys(lines)).split())[:_MAX_QUOTED]


def explain(errors: str, ending: str) -> str:
    """The message for a failure of restic. ``ending`` says how it has ended."""
    if refusal := _UNTRUSTED.search(errors):
        message = f"the S3 server's certificate is not trusted ({refusal[0]})"
        if "unknown authority" in refusal[0]:
            message += "; if it has a private CA, add the CA's certificate (PEM) to the secret"
        return message
    if "unsupported repository version" in errors:
        return (
            "the repository has the compressed format of restic 0.14, and this machine's restic is "
            "older; install a newer one from restic.net"
        )
    said = quote(errors)
    if "Fatal: Unmarshal:" in errors:  # keys are the only files that restic reads as plain JSON
        return (
            f"the store has altered a file in the repository's folder keys ({said}); bring an "
            "earlier version of it back"
        )
    # Only of the store: a file of the volume, or its name, may be the subject of other errors.
    answers = [*_NO_CONFIG.findall(errors), *(r for _, r in _FAILED_REQUEST.findall(errors))]
    if any(map(_is_refusal, answers)):
        return (
            f"the store refuses a request ({said}); check the keys, their rights, and the limits "
            "of the account"
        )
    message = f"{ending}: {said}" if said else ending
    if is_wrong_password(errors):
        return (
            f"{message}; put the RESTIC_PASSWORD with which the repository was created into the "
            "secret; if it has that, bring back the files of the repository's folder keys"
        )
    if is_locked(errors):
        return f"{message}; the lock of a process that has ended lapses in 30 minutes"
    if not all(_is_absent(answer) or is_garbled(answer) for answer in answers):
        return f"the store fails, or cannot be reached: {message}"
    return message
