"""The client takes causes from fields, and from the wording only if a daemon sends none."""

import json
from unittest import mock

import msgspec
import pytest
from swarmlet.api.handler import error_response
from swarmlet.cli.common.output import print_warnings
from swarmlet.cli.images.upload import _store_error
from swarmlet.cli.swarm_import.takeover import _lasting_warnings
from swarmlet.client import api
from swarmlet.client.typed import decode
from swarmlet.errors import UNKNOWN_ROUTE, About, InvalidInput, NotFound
from swarmlet.model.notices import NoticeCause, SpecNotice, WriteReply
from swarmlet.model.volumes.labels import POLICY


def received(error):
    response = error_response(error)
    return api._refusal(response.status, response.encode_body())


@pytest.mark.parametrize(
    ("error", "is_unknown"),
    [
        (NotFound("any words", about=UNKNOWN_ROUTE), True),
        (NotFound("page not found"), True),
        (NotFound("page not found", about=About("service", ("web",))), False),
        (NotFound("service web not found"), False),
    ],
)
def test_an_unknown_route_is_distinguished_from_a_missing_object(error, is_unknown):
    assert api.is_unknown_route(received(error)) is is_unknown


@pytest.mark.parametrize(
    "error", [NotFound("any words", about=About("stack", ("b",))), NotFound("stack b not found")]
)
def test_an_error_says_which_of_several_objects_is_missing(error):
    assert received(error).missing_name("stack", ["a", "b"]) == "b"
    assert received(error).missing_name("task", ["a", "b"]) == ""


def test_an_error_response_does_not_reveal_the_objects_that_are_in_the_way():
    error = InvalidInput("taken", about=About("service", ("bank_web",)))
    assert json.loads(error_response(error).encode_body()).keys() == {"message", "code"}


@pytest.mark.parametrize(
    ("code", "reason", "lacks_leader"),
    [
        ("no-quorum", "any words", True),
        ("replica-behind", "the swarm has no leader", False),
        (None, "the swarm has no leader: 1 of 2 needed managers answer", True),
        (None, "the leader does not answer", False),
    ],
)
def test_a_stale_answer_says_whether_there_is_a_leader(code, reason, lacks_leader):
    headers = {"Swarmlet-Stale": reason, "Swarmlet-Stale-Code": code}
    assert api._lacks_leader(mock.Mock(getheader=headers.get)) is lacks_leader


def sent(*notices):
    return json.loads(msgspec.json.encode(WriteReply().with_notices(notices)))


def test_a_warning_that_the_command_has_given_is_not_repeated():
    app = mock.Mock(
        explained={SpecNotice("is unknown", NoticeCause.LABEL, ("a",)), SpecNotice("plain")}
    )
    same = SpecNotice("any words", NoticeCause.LABEL, ("a",))
    other = SpecNotice("b is unknown", NoticeCause.LABEL, ("b",))
    print_warnings(app, sent(same, other, SpecNotice("without a cause")))
    print_warnings(app, {"Warnings": ["Labels.a: is unknown", "older"]})
    shown = [call.args[0] for call in app.warn.call_args_list]
    assert shown == ["b is unknown", "without a cause", "older"]


def test_an_import_hides_the_warnings_whose_cause_it_removes_itself():
    answer = sent(
        SpecNotice("one", NoticeCause.VOLUME_UNMANAGED),
        SpecNotice("two", NoticeCause.PORT_IN_USE, ("dockerd",)),
        SpecNotice("not dockerd", NoticeCause.PORT_IN_USE, ("nginx",)),
    )
    assert _lasting_warnings(decode(answer, WriteReply)) == ["not dockerd"]
    older = ["port 80/tcp is in use by dockerd", f"set the service label {POLICY.name}", "other"]
    assert _lasting_warnings(WriteReply(warnings=older)) == ["other"]


def test_the_image_store_sends_its_advice_apart_from_the_message():
    error = _store_error(400, {"message": "x", "detail": {"message": "a; b", "advice": "c"}})
    assert (error.message, error.advice) == ("a; b", "c")
    older = _store_error(400, {"message": "a; b"})
    assert (older.message, older.advice) == ("a", "b")
