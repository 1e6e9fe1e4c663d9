"""The commands for the volumes of all nodes."""


def test_a_failed_verification_shows_its_commands_output_as_plain_text(api, cli):
    output = "\x1b[31mone\x1b]0;title\x07\n\n  two\x08\n"
    api.on("POST /swarmlet/volumes/data/verify", {"ID": "r"})
    answer = {"State": "failed", "Message": "it ended with status 1", "Output": output}
    api.on("GET /swarmlet/volumes/data/requests/r", answer)
    result = cli("volume", "verify", "data")
    assert result.status == 1
    assert "  why:  one / two\n" in result.err
