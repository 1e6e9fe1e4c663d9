"""``audit`` with a manager whose answer breaks off."""

from tests.fakes.api_server import Pieces


def test_an_answer_without_its_last_line_fails_the_command(api, cli):
    api.on("GET /swarmlet/audit", Pieces([b'{"Action": "service.remove"}\n']))
    result = cli("audit", "--format", "json")
    assert (result.status, "broke off" in result.err) == (1, True)
