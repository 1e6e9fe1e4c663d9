"""The sources of the daemon's settings, and which values are refused."""

import pytest
from swarmlet.config import load
from swarmlet.errors import InvalidInput


def test_flags_win_over_environment_file_and_default(tmp_path):
    file = tmp_path / "swarmletd.toml"
    file.write_text('socket = "/file"\nstate_dir = "/file"\nlog_level = "debug"\n')
    env = {"SWARMLET_SOCKET": "/env", "SWARMLET_STATE_DIR": "/env"}
    loaded = load({"socket": "/flag", "state_dir": None}, env, file)
    assert (loaded.config.socket, loaded.config.state_dir) == ("/flag", "/env")
    assert loaded.config.log_level == "debug"
    assert {k: v for k, v in loaded.sources.items() if v != "default"} == {
        "socket": "flag",
        "state_dir": "environment",
        "log_level": str(file),
    }


@pytest.mark.parametrize("level", ["debug", "info", "warning", "error"])
def test_all_four_log_levels_are_accepted(level, tmp_path):
    assert load({}, {"SWARMLET_LOG_LEVEL": level}, tmp_path / "none").config.log_level == level


@pytest.mark.parametrize(
    ("setting", "value", "known"),
    [
        ("log_level", "verbose", "debug, info, warning and error are known"),
        ("log_level", "INFO", "debug, info, warning and error are known"),
        ("log_format", "xml", "console and json are known"),
    ],
)
def test_an_unknown_setting_value_is_refused_with_the_valid_ones(setting, value, known, tmp_path):
    """Flags are checked by the command line; this is for the environment and the file."""
    with pytest.raises(InvalidInput, match=f"{setting} is '{value}'; {known}"):
        load({}, {f"SWARMLET_{setting.upper()}": value}, tmp_path / "none")


def test_a_byte_order_mark_in_the_settings_file_is_ignored(tmp_path):
    file = tmp_path / "swarmletd.toml"
    file.write_text('log_level = "debug"\n', encoding="utf-8-sig")
    assert load({}, {}, file).config.log_level == "debug"
