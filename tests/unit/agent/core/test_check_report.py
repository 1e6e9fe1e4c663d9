"""What a node reports to managers about a failing health check, and how often."""

import itertools

import pytest
from msgspec.structs import replace
from swarmlet.agent.core import check_report
from swarmlet.agent.core.check_report import CheckReport, describe_failure, next_report
from swarmlet.engine.core.convert import Container, HealthCheck, HealthCheckResult, parse_container
from swarmlet.runtime.clock import SECOND, Instant, Nanos

CHECK = HealthCheck(
    command=("true",),
    interval=Nanos(30 * SECOND),
    timeout=Nanos(SECOND),
    retries=3,
    start_period=Nanos(60 * SECOND),
)
RUNNING = Container(id="c", task_id="t", state="running", health="healthy", check=CHECK)


def result(code: int, output: str = "", second: int = 0) -> HealthCheckResult:
    at = Instant(second * SECOND)
    return HealthCheckResult(exit_code=code, output=output, started_at=at, ended_at=at)


@pytest.mark.parametrize(
    ("code", "output", "expected"),
    [
        (127, "sh: curl: not found\n", " (exit code 127): sh: curl: not found"),
        (1, " \n", " (exit code 1) without output"),
        (-1, "Health check exceeded timeout (2s)", ": Health check exceeded timeout (2s)"),
        (1, '{\n  "db": "down"\n}\n', ' (exit code 1): { / "db": "down" / }'),
        (1, f"{'noise ' * 20}\nthe reason\n", " (exit code 1): the reason"),
        (1, "\x1b[31mred\x1b[0m\x1b]0;title\x07\0\x9b\u202e end", " (exit code 1): red end"),
        (1, f"a{'x' * 2_000_000}z", f" (exit code 1): a{'x' * 149}…{'x' * 149}z"),
    ],
    ids=range(7),
)
def test_a_failed_check_is_described_in_one_short_line(code, output, expected):
    assert describe_failure(result(code, output), ()) == f"health check failed{expected}"


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ("login hunter22 refused", "login *** refused"),
        ("second-line", "***"),
        ("cut by the engine: hunte...", "cut by the engine: ***"),
        ("no hunt today", "no hunt today"),
        ("postgres://app:other@db/x", "postgres://app:***@db/x"),
    ],
)
def test_secrets_are_masked_in_the_output_of_a_check(output, expected):
    secrets = ["hunter22\n", "first-line\nsecond-line", "o"]
    assert describe_failure(result(1, output), secrets).endswith(f"): {expected}")


def test_the_output_is_withheld_if_the_secrets_are_unknown():
    assert describe_failure(result(1, "hunter22"), None) == "health check failed (exit code 1)"


def test_variables_count_as_secrets_by_their_names():
    env = ["PGPASSWORD=a", "API_KEY=b", "DB_PASSWORD_FILE=c", "KEYCLOAK_HOST=d", "PWD=e"]
    assert list(check_report.secret_variables(env)) == ["a", "b"]


def reported(*containers: Container) -> list[str]:
    """The sequence of distinct report texts that these container states produce."""
    reports = itertools.accumulate(
        containers, lambda r, c: next_report(r, c, lambda x: x.output), initial=CheckReport()
    )
    return [text for text, _ in itertools.groupby(report.text for report in reports)][1:]


def checked(*results: HealthCheckResult) -> list[Container]:
    return [replace(RUNNING, last_check=check_result) for check_result in results]


def test_the_first_failure_and_the_recovery_are_reported_at_once():
    results = (result(1, "down", 1), result(0, "", 2), result(1, "again", 3), result(0, "", 4))
    assert reported(*checked(*results)) == ["down", "", "again", ""]


def test_constantly_changing_health_check_output_is_reported_at_growing_intervals():
    results = (result(1, f"at {second}", second) for second in range(1, 1200))
    assert reported(*checked(*results)) == ["at 1", "at 11", "at 71", "at 371"]


def test_a_check_that_flaps_stays_reported_until_it_is_stable():
    flaps = checked(*(result(second % 2, "down", second) for second in range(1, 1000)))
    assert reported(*flaps) == ["down", "", "down", "", "down"]
    assert reported(*flaps, *checked(result(0, "", 1120)))[-1] == ""


def test_the_check_that_made_a_container_unhealthy_stays_reported():
    first, verdict, late = checked(result(1, "a", 1), result(1, "b", 2), result(1, "stopping", 3))
    unhealthy = replace(verdict, health="unhealthy")
    assert reported(first, unhealthy, replace(late, health="unhealthy", state="exited")) == [
        "a",
        "b",
    ]


def test_a_program_that_exits_is_not_blamed_on_its_check():
    (failing,) = checked(result(1, "down", 1))
    assert reported(failing, replace(failing, state="exited", health="")) == ["down", ""]


def test_a_podman_check_timeout_without_output_gets_dockers_message():
    log = [{"ExitCode": 125, "Start": "2026-01-01T00:00:01Z", "End": "2026-01-01T00:00:03.1Z"}]
    config = {"Healthcheck": {"Test": ["CMD", "x"], "Timeout": 2 * SECOND}}
    last = parse_container(
        {"Id": "c", "Config": config, "State": {"Health": {"Log": log}}}
    ).last_check
    assert describe_failure(last, ()) == "health check failed: Health check exceeded timeout (2s)"


def test_checks_of_an_earlier_process_do_not_count():
    log = [{"ExitCode": 1, "Start": "2026-01-01T00:00:01Z", "End": "2026-01-01T00:00:02Z"}]
    state = {"StartedAt": "2026-01-01T00:00:00Z", "Health": {"Log": log}}
    assert parse_container({"Id": "c", "State": state}).last_check.exit_code == 1
    state["StartedAt"] = "2026-01-01T00:00:03Z"
    assert parse_container({"Id": "c", "State": state}).last_check is None


@pytest.mark.parametrize(
    ("health", "now", "seconds"),
    [("healthy", 11, 29.5), ("healthy", 41, 1), ("healthy", 9999, 30.5), ("starting", 11, 4.5)],
)
def test_a_container_is_inspected_when_its_next_health_check_result_is_due(health, now, seconds):
    container = replace(RUNNING, health=health, last_check=result(0, "", 10))
    assert check_report.seconds_to_next_result(container, Instant(now * SECOND)) == seconds


@pytest.mark.parametrize(
    "secret",
    [
        "HOST=db\nDB_PASSWORD=hunter22",
        '{"host": "db", "secret_key_base": "hunter22"}',
        "DATABASE_URL=postgres://app:hunter22@db/x",
    ],
)
def test_a_password_inside_a_secret_is_masked(secret):
    assert describe_failure(result(1, "db refused hunter22"), [secret]).endswith("db refused ***")
