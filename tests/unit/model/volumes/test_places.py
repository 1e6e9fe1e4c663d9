"""Places for backups, as people copy them. The addresses are only read as text."""

import re

import pytest
from swarmlet.model.cluster_backups.layout import parse_place
from swarmlet.model.volumes.places import can_have_backups, flaw_of, parse_repository

ACCOUNT = "0123456789abcdef" * 2
PROD = "s3:https://s3.test/prod"


def complaint(text):
    try:
        return flaw_of(parse_repository(text))
    except ValueError as exc:
        return str(exc)


@pytest.mark.parametrize(
    "place",
    [
        "/mnt/my backups//prod/",
        "s3:https://s3.test/prod/",
        "s3:https://S3.test/Prod/a b//c",
        "s3:http://minio/prod",
        "s3:http://[::1]:9000/prod",
        "s3://minio:9000/prod",
        "s3://s3.amazonaws.com/prod",
        "s3:s3.dualstack.eu-west-1.amazonaws.com/prod",
        "s3:https://fra1.digitaloceanspaces.com/prod",
        f"s3:https://{ACCOUNT}.eu.r2.cloudflarestorage.com/prod",
    ],
)
def test_a_correctly_written_backup_location_is_accepted_unchanged(place):
    assert (parse_repository(place), flaw_of(place)) == (place, "")


@pytest.mark.parametrize("start", ["", "https://", "s3:https://", "s3:"])
@pytest.mark.parametrize(
    "server",
    [
        "s3.amazonaws.com",
        "s3.eu-central-1.amazonaws.com",
        "s3-eu-west-1.amazonaws.com",
        "fra1.digitaloceanspaces.com",
        "fsn1.your-objectstorage.com",
        "s3.us-west-004.backblazeb2.com",
        "s3.fr-par.scw.cloud",
        "s3.gra.io.cloud.ovh.net",
        "s3.eu-central-1.wasabisys.com",
        f"{ACCOUNT}.r2.cloudflarestorage.com",
    ],
)
def test_a_bucket_in_the_host_name_gets_the_advice_to_write_it_in_the_path(start, server):
    right = f"s3:https://{server}/my.prod/a"
    assert complaint(f"{start}my.prod.{server}/a/").endswith(right)
    assert complaint(right) == ""


@pytest.mark.parametrize(
    ("text", "right"),
    [
        *((t, PROD) for t in ("https://s3.test/prod", "s3.test/prod/", f' "{PROD}"', f"{PROD}\r")),
        *((t, PROD) for t in ("S3:HTTPS://s3.test/prod", "s3:HTTPS://s3.test/prod", f"{PROD} ")),
        *((t, PROD) for t in ("s3://https://s3.test/prod", "s3: https://s3.test/prod")),
        *((t, PROD) for t in ("s3:https:/s3.test/prod", "s3:https://s3.test//prod")),
        (f"export RESTIC_REPOSITORY='{PROD}'", PROD),
        (f"{PROD}?X-Amz-Signature=s3cret", PROD),
        (f"{PROD}//a", f"{PROD}/a"),
        ("http://10.0.0.1:9000/prod", "s3:http://10.0.0.1:9000/prod"),
        ("s3:https://s3.test/", "s3:https://s3.test/BUCKET"),
        ("s3:https://s3.test/my prod", "s3:https://s3.test/BUCKET"),
        ("s3:httpd.test/prod", "s3:https://httpd.test/prod"),
        ("s3://prod", "s3:https://HOST/prod"),
        ("s3://prod/a/b", "s3:https://HOST/prod/a/b"),
        ("S3://prod/a", "s3:https://HOST/prod/a"),
        ("arn:aws:s3:::prod/*", "s3:https://s3.amazonaws.com/prod"),
        ("s3:arn:aws:s3:::prod", "s3:https://s3.amazonaws.com/prod"),
        (
            "https://eu-west-1.console.aws.amazon.com/s3/buckets/prod?region=eu-west-1&prefix=a/",
            "s3:https://s3.amazonaws.com/prod/a",
        ),
        ("s3:https://cloud.digitalocean.com/spaces/prod", "s3:https://HOST/BUCKET"),
        ("b2:prod:a", "s3:https://s3.REGION.backblazeb2.com/prod/a"),
        ("sftp:me@host:/srv", "mount other storage"),
        ("rest:https://me:s3cret@host/", "mount other storage"),
        ("https://me:s3cret@s3.test/prod", "credentials"),
        ("s3:https://me:s3cret/x@s3.test/prod", "credentials"),
        *((t, "an absolute path") for t in ("~/backups", "./backups", "backups/prod", "")),
        *((t, " /mnt/b") for t in ("file:///mnt/b", "local:/mnt/b", "'/mnt/b'", "/mnt/b ")),
        ("//server/share", "mounted"),
    ],
)
def test_an_address_copied_from_another_tool_is_refused_with_the_form_that_restic_needs(
    text, right
):
    assert re.search(rf"{re.escape(right)}(?![\w/?])", complaint(text))
    assert "s3cret" not in complaint(text)


@pytest.mark.parametrize(
    "place",
    ["s3://minio/prod", "s3:https://s3.test", f"{PROD}?x=1", f"{PROD}//a", "/mnt/b ", "//mnt/b"],
)
def test_a_flawed_backup_location_that_an_earlier_release_could_use_is_accepted_unchanged(place):
    assert flaw_of(place)
    assert parse_place(place) == place


@pytest.mark.parametrize("place", ["s3:https://s3.test//prod", "s3:arn:aws:s3:::prod", f"{PROD} "])
def test_a_backup_location_that_restic_cannot_open_is_refused_by_its_form_alone(place):
    assert not can_have_backups(parse_repository(place))
    with pytest.raises(ValueError, match="write s3:https://"):
        parse_place(place)
