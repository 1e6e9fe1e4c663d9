import json
import re
from email.header import decode_header, make_header

import pytest
from swarmlet.features.notifications.forms import build_request
from swarmlet.model.notifications.records import Notification, NotificationReceiver, ReportedProblem
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.runtime.clock import SECOND

MARKUP = "<!channel> @everyone <@U1> ``` *x* [a](http://b) &lt;\r\nPriority: 5"


def entry(name="web", reason="exit 1", **fields):
    kind = ProblemKind.SERVICE_UNHEALTHY
    problem = ClusterProblem(
        id=kind.id_for(name), kind=kind, object=name, reason=reason, since=SECOND, service=name
    )
    return ReportedProblem(problem=problem, **fields)


def request(form, *entries, cluster="prod", dropped=0):
    receiver = NotificationReceiver(
        name="r", url="", form=form, cluster_name=cluster, dropped=dropped
    )
    return build_request(receiver, Notification(number=7, at=90 * SECOND, entries=entries), "c1")


def test_json_has_the_documented_fields():
    assert json.loads(request("json", entry(ended_at=61 * SECOND)).body) == {
        "ID": "c1-7",
        "Cluster": "prod",
        "ClusterID": "c1",
        "Time": "1970-01-01T00:01:30Z",
        "Title": "prod: resolved: service web does not run as asked",
        "Test": False,
        "DroppedMessages": 0,
        "Problems": [
            {
                "ID": "service-unhealthy/web",
                "Status": "resolved",
                "Kind": "service-unhealthy",
                "Object": "web",
                "Stack": "",
                "Service": "web",
                "Since": "1970-01-01T00:00:01Z",
                "Until": "1970-01-01T00:01:01Z",
                "Title": "service web does not run as asked",
                "Reason": "exit 1",
                "Severity": "degraded",
                "Advice": "",
                "Removed": False,
                "Returns": 0,
                "Effects": [],
                "EffectCount": 0,
            }
        ],
    }


def test_users_text_stays_in_code_and_mentions_nobody_in_a_chat():
    text = json.loads(request("slack", entry(MARKUP, MARKUP), cluster="`@here").body)["text"]
    assert re.fullmatch(r"`[^`\n]+`\n```\n[^`\n]+\n```", text)
    assert not re.search(r"[<>]|@\w", text)
    assert "&amp;lt;" in text


@pytest.mark.parametrize("name", ["a\r\nActions: view", "Küche", "=?UTF-8?B?eA==?="])
def test_users_text_stays_in_the_title_header_of_ntfy(name):
    title = dict(request("ntfy", entry(name)).headers)["Title"]
    assert title.isascii()
    assert title.isprintable()
    assert name.replace("\r\n", "  ") in str(make_header(decode_header(title)))


@pytest.mark.parametrize("count", [1, 3, 200])
@pytest.mark.parametrize("reason", ["<" * 600, "😀" * 150, "exit 1"])
def test_many_long_problems_fit_each_form_and_are_all_counted(count, reason):
    entries = [entry(f"s{number}" + "@" * 60, reason) for number in range(count)]
    chat = json.loads(request("slack", *entries, cluster="<" * 60).body)["text"]
    ntfy = request("ntfy", *entries).body.decode()
    for text, limit in ((chat, 2000), (ntfy, 4096)):
        assert len(text.encode()) <= limit
        left_out = re.search(r"… and (\d+) more", text)
        assert text.count("PROBLEM") + int(left_out[1] if left_out else 0) == count


def test_a_text_names_effects_and_dropped_messages():
    text = request("ntfy", entry(effects=("a", "b"), effect_count=5), dropped=2).body.decode()
    assert text.splitlines() == [
        "2 earlier messages were dropped while this receiver failed.",
        (
            "PROBLEM service web does not run as asked: exit 1 (1970-01-01 00:00:01 UTC) "
            "As a result: a, b and 3 more."
        ),
    ]
