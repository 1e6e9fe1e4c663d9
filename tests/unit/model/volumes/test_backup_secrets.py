"""The password and keys of backups, as people write them and as earlier releases read them."""

import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.model.cluster_backups.settings import ClusterBackups
from swarmlet.model.volumes.backup_secrets import (
    doubt_about,
    earlier_file_password,
    earlier_password,
    format_backup_secret,
    parse_backup_secret,
    password_in,
)

KEYS = {
    "RESTIC_PASSWORD": "p",
    "AWS_ACCESS_KEY_ID": "id",
    "AWS_SECRET_ACCESS_KEY": "k/+=",
    "AWS_DEFAULT_REGION": "r",
}
PLAIN = "".join(f"{name}={value}\n" for name, value in KEYS.items())
TEXTS = st.text("ab '\"\\$#=;`~\t\u201c", min_size=1, max_size=8)


def as_in_0_5(data):
    lines = (line for line in data.decode().split("\n") if line and not line.startswith("#"))
    return dict(line.split("=", 1) for line in lines)


@pytest.mark.parametrize(
    "line",
    [
        'RESTIC_PASSWORD="a long text"',
        "  export RESTIC_PASSWORD='a $b \"c\" #d'  # mine",
        "RESTIC_PASSWORD='it'\\''s';",
        'RESTIC_PASSWORD="a\\"b\\$c\\d\\\\ e$"',
        'RESTIC_PASSWORD=" spaces "',
        "RESTIC_PASSWORD=a#b=c \t",
        "RESTIC_PASSWORD=#a # it's mine",
        "RESTIC_PASSWORD=first\nRESTIC_PASSWORD=last",
        "#!/bin/sh\nset -a\n  # a note\nRESTIC_PASSWORD=a\nexport RESTIC_PASSWORD",
    ],
)
def test_a_password_is_read_exactly_as_a_shell_would_read_it(line):
    script = f'{line}\nprintf %s "$RESTIC_PASSWORD"'
    shell = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True)
    assert (password_in(line.encode()), doubt_about(line.encode())) == (shell.stdout, "")


@pytest.mark.parametrize(
    "data",
    [
        PLAIN.replace("\n", "\r\n").encode("utf-8-sig"),
        *(PLAIN.encode(coding) for coding in ("utf-16", "utf-16-le", "utf-16-be")),
        PLAIN.replace("AWS_DEFAULT_REGION", "AWS_REGION").encode(),
        f"{PLAIN}AWS_REGION=other\nexport RESTIC_REPOSITORY=$PLACE".encode(),
        (
            b"[default]\naws_access_key_id = id\naws_secret_access_key = k/+=\nregion = r\n"
            b"output = json\n\xef\xbb\xbfRESTIC_PASSWORD = p"
        ),
    ],
)
def test_files_of_other_editors_and_tools_give_the_same_values(data):
    assert (parse_backup_secret(data, "s3:s3.test/b"), doubt_about(data)) == (KEYS, "")


@pytest.mark.parametrize("password", ["a long random text", "it's", "cash$", "pässwort"])
def test_a_password_that_can_mean_nothing_else_needs_no_quotes(password):
    data = f"RESTIC_PASSWORD={password}".encode()
    assert (password_in(data), doubt_about(data), earlier_password(data)) == (password, "", "")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        *((t, "single quotes") for t in ("s3$cret", "$(cat s3cret)", "s3\\cret", "s3&cret")),
        *((t, "single quotes") for t in ('"$s3cret"', "'s3cret", '"s3" cret', "s3'cr'et")),
        ("s3cret AWS_ACCESS_KEY_ID=a", "single quotes"),
        ("\u201cs3cret\u201d", "typographic"),
        ("s3cret\u00a0", "cannot be seen"),
        ('""', "is empty"),
    ],
)
def test_an_ambiguous_password_is_read_as_before_but_is_flagged_for_new_repositories(text, reason):
    data = f"\nRESTIC_PASSWORD={text}".encode()
    assert password_in(data) == text
    doubt = doubt_about(data)
    assert doubt.startswith("line 2 ")
    assert reason in doubt
    assert "s3" not in doubt


def test_an_exported_password_of_several_words_needs_quotes():
    assert "single quotes" in doubt_about(b"export RESTIC_PASSWORD=two words")


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("s3cret", "NAME=VALUE"),
        ("s3cret==", "NAME=VALUE"),
        ("RESTIC_PASSWORD: s3cret", "NAME=VALUE"),
        ("RESTIC_PASSWORD=s3cret\0", "UTF-8"),
        ("RESTIC_PASSWORD_FILE=/s3cret", "the password itself"),
        ("aws_session_token = s3cret", "expire"),
        ("B2_ACCOUNT_KEY=s3cret", "AWS_SECRET_ACCESS_KEY"),
        ("[s3cret]", "second profile"),
    ],
)
def test_an_invalid_line_of_a_backup_secret_is_reported_by_number_without_its_value(line, reason):
    with pytest.raises(ValueError, match=f"line 2 .*{reason}") as refusal:
        password_in(f"[default]\n{line}".encode())
    assert "s3cret" not in str(refusal.value)


@given(TEXTS)
def test_a_password_is_also_tried_in_the_way_that_earlier_releases_read_it(text):
    data = f"RESTIC_PASSWORD={text}\r\n".encode()
    today = parse_backup_secret(data, "/b")["RESTIC_PASSWORD"]
    assert earlier_password(data) == ("" if today == text else text)


@pytest.mark.parametrize(
    ("line", "of_secret", "of_file"),
    [
        (b'RESTIC_PASSWORD="a"', '"a"', ""),
        (b"RESTIC_PASSWORD=a ", "a ", ""),
        (b"RESTIC_PASSWORD=a # b", "a # b", "a # b"),
        (b"export RESTIC_PASSWORD=a # b", "", "a # b"),
        (b'RESTIC_PASSWORD="a"\nno line', "", ""),
    ],
)
def test_release_0_5_read_a_secret_and_a_file_differently(line, of_secret, of_file):
    assert (earlier_password(line), earlier_file_password(line)) == (of_secret, of_file)


@given(TEXTS, TEXTS)
def test_stored_values_are_read_alike_by_this_release_and_by_0_5(password, key):
    values = {"RESTIC_PASSWORD": password, "AWS_SECRET_ACCESS_KEY": key}
    data = format_backup_secret(values)
    assert parse_backup_secret(data, "/b") == as_in_0_5(data) == values
    assert (doubt_about(data), earlier_password(data)) == ("", "")
    unmarked = f"RESTIC_PASSWORD={password}\n".encode()
    assert ClusterBackups(place="/b", secret=unmarked).password == password
