"""``setup --restore``: its input, its context, and the folder of the backups."""

import subprocess
from unittest.mock import Mock

import pytest
from swarmlet.cli.contexts import open_context_store
from swarmlet.cli.machines import restore, saved_context
from swarmlet.model.recovery import RecoveryRequest
from swarmlet.security import backups

TAKEN = "2026-03-01T03:00:00Z"


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["--rehearse"], "need --restore"),
        (["--restore", ""], "neither a place of backups nor a file"),
        (["--restore", "missing.swarm"], "neither a place of backups nor a file"),
        (["--restore", "s3:https://key:word@host/b"], "neither a place of backups nor a file"),
        (["--restore", "/place"], "RESTIC_PASSWORD"),
        (["--restore", "s3:https://host/b", "--env-file", "backup.env"], "AWS_ACCESS_KEY_ID"),
        (["--restore", "/missing.swarm", "--passphrase-file", "words"], "has no file /missing"),
        (["--restore", "backup.env"], "not a backup of swarmlet"),
        (["--restore", "prod.swarm", "--env-file", "backup.env"], "are for a place"),
        (["--restore", "prod.swarm", "--passphrase-file", "backup.env"], "does not open"),
    ],
)
def test_setup_restore_refuses_bad_input_before_it_logs_in_to_any_machine(
    cli, tmp_path, monkeypatch, words, expected
):
    monkeypatch.setattr(backups, "_COST", {"n": 2, "r": 1, "p": 1})
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("RESTIC_PASSWORD", raising=False)
    (tmp_path / "backup.env").write_text("RESTIC_PASSWORD=words\n")
    (tmp_path / "prod.swarm").write_bytes(backups.seal(b"state", "words", taken_at=TAKEN))
    result = cli("setup", *words, "root@x")
    assert expected in result.err
    assert "word@" not in result.err
    assert result.err.count("error:") == 1


def test_a_restored_cluster_does_not_overwrite_a_context_that_leads_to_other_machines(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    store = open_context_store({"XDG_CONFIG_HOME": str(tmp_path)})
    store.create("prod", ["ssh://root@a"], "", {})
    assert saved_context.name_after("prod", [Mock(url="ssh://root@x")]) == "prod-2"
    assert saved_context.name_after("prod", [Mock(url="ssh://root@a")]) == "prod"
    assert saved_context.name_after("default", [Mock(url="ssh://root@x")]) == "default-2"


@pytest.mark.parametrize("folder", ["place", "copy"])
def test_a_restore_warns_if_the_backup_folder_is_not_the_same_one_on_all_machines(
    cli, tmp_path, folder
):
    def machine(name, own):
        def run_bash(script):
            argv = ["bash", "-c", script.replace("/PLACE", str(tmp_path / own))]
            return subprocess.run(argv, check=False).returncode, ""

        (tmp_path / own / "cluster").mkdir(parents=True, exist_ok=True)
        found = Mock(session=Mock(run_bash=run_bash))
        found.name = name
        return found

    app = cli.app()
    app.warn = Mock()
    machines = [machine("x", "place"), machine("y", folder)]
    restore.require_mounted(app, RecoveryRequest(source="/PLACE"), machines)
    assert ("not the same folder on x and y" in str(app.warn.mock_calls)) == (folder == "copy")
    assert [path.name for path in (tmp_path / "place").iterdir()] == ["cluster"]
