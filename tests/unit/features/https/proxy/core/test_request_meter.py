"""A node's request figures, computed from HAProxy's counters and log lines."""

import pytest
from swarmlet.features.https.proxy.core.request_meter import BACKEND, ProxyNames, RequestMeter
from swarmlet.model.https.requests import RequestCounts

ROUTE = ("web", "shop.test")
COLUMNS = {"scur": 4, "stot": 7, "ok": 40, "hrsp_4xx": 42, "errors": 43, "cli_abrt": 49}


class Proxy:
    """One backend with one server, whose rows have the same counters."""

    def __init__(self):
        self.meter, self.now, self.counters = RequestMeter(), 0.0, dict.fromkeys(COLUMNS, 0)
        self.names = ProxyNames(1, {"b": ROUTE}, {("b", "s0"): "t1"})

    def read(self, still_active_in=None, **growth):
        """Add to the counters, and let the meter read them two seconds later.

        The row ``still_active_in`` was written a moment before the last request ended.
        """
        self.now += 2
        fields = [""] * 90
        for name, position in COLUMNS.items():
            self.counters[name] += growth.get(name, 0)
            fields[position] = str(self.counters[name])
        servers = [BACKEND, *(server for _, server in self.names.tasks)]
        rows = {server: ["b", server, *fields[2:]] for server in servers}
        if still_active_in:
            rows[still_active_in][COLUMNS["scur"]] = str(self.counters["scur"] + 1)
        table = "\n".join(["# pxname,svname", *map(",".join, rows.values())])
        list(self.meter.add_reading(table, self.names, self.now))
        list(self.meter.expire(self.now))
        return self.meter.report(self.now)

    def restart(self, after=0):
        self.now += after
        self.meter.process_started_at = self.now
        self.counters = dict.fromkeys(COLUMNS, 0)
        self.names = self.names._replace(pid=self.names.pid + 1)

    def assign(self, task_id):
        self.names = self.names._replace(tasks={} if task_id is None else {("b", "s0"): task_id})


@pytest.fixture
def proxy():
    return Proxy()


def test_totals_continue_over_a_reload_even_if_the_new_counters_are_higher(proxy):
    proxy.read(stot=10, ok=7, errors=3)
    proxy.restart()
    report = proxy.read(stot=20, ok=16, errors=4)
    expected = RequestCounts(started=30, finished=30, errors=7)
    assert report.tasks["t1"] == proxy.meter.totals[ROUTE] == expected


@pytest.mark.parametrize(
    ("growth", "unanswered"),
    [({"hrsp_4xx": 3, "cli_abrt": 3}, 3), ({"hrsp_4xx": 3}, 0), ({"ok": 3, "cli_abrt": 3}, 0)],
    ids=["gave up waiting", "not found", "left a stream"],
)
def test_a_request_whose_client_gave_up_waiting_counts_as_unanswered(proxy, growth, unanswered):
    proxy.read(stot=3, **growth)
    assert proxy.meter.totals[ROUTE].unanswered == unanswered


def test_time_without_figures_is_reported_and_does_not_lower_the_rate(proxy):
    assert proxy.meter.report(0).incomplete
    assert not proxy.read(stot=200, ok=200).incomplete
    assert proxy.meter.report(proxy.now + 6).incomplete
    proxy.restart(after=6)
    report = proxy.read(stot=200, ok=200)
    assert (report.routes["web"]["shop.test"].rate, report.incomplete) == (100, False)


def test_an_idle_route_leaves_the_report_which_then_stops_changing(proxy):
    proxy.read(stot=1, ok=1)
    reports = [proxy.read() for _ in range(40)]
    assert reports[10].routes["web"]["shop.test"].rate == 0
    assert reports[-1].routes == {}
    assert reports[-1] == reports[-2]


def test_a_reused_slot_passes_no_errors_on_to_its_next_task(proxy):
    proxy.read(stot=5, errors=5)
    proxy.assign("t2")
    proxy.read(stot=9, errors=9)
    assert proxy.read(stot=2, ok=2).tasks == {"t2": RequestCounts(started=2, finished=2)}
    assert proxy.meter.totals[ROUTE].errors == 14


def test_the_first_task_of_a_slot_gets_all_its_requests(proxy):
    proxy.assign("")
    proxy.read()
    proxy.assign("t1")
    assert proxy.read(stot=5, errors=5).tasks["t1"].errors == 5


def test_requests_from_before_a_release_do_not_count_for_it(proxy):
    proxy.assign(None)
    assert proxy.read(stot=50, errors=50).tasks == {}
    proxy.assign("t1")
    proxy.read()
    assert proxy.read(stot=1, ok=1).tasks == {"t1": RequestCounts(started=1, finished=1)}


@pytest.mark.parametrize(
    ("readings", "errors"),
    [
        pytest.param([{"stot": 3}], 3, id="closed without an answer"),
        pytest.param([{"stot": 3, "cli_abrt": 3}], 0, id="clients gave up"),
        pytest.param([{"stot": 3, "scur": 3}, {}, {"ok": 3, "scur": -3}], 0, id="slow"),
        pytest.param([{"stot": 3, "scur": 3, "ok": 3}, {}, {"scur": -3}], 0, id="streams"),
        pytest.param([{"stot": 3, "scur": 3, "ok": 3}, {"stot": 2}, {"scur": -3}], 2, id="both"),
        pytest.param([{"stot": 3, "ok": 3, "cli_abrt": 3}, {"stot": 2}], 2, id="after aborts"),
        pytest.param([{"stot": 3, "ok": 2}, {"ok": 1}], 0, id="row written while counting"),
    ],
)
def test_only_requests_that_a_task_ended_without_an_answer_are_errors(proxy, readings, errors):
    for growth in readings:
        proxy.read(**growth)
    proxy.read()
    assert proxy.read().tasks["t1"].errors == errors


@pytest.mark.parametrize("row", [BACKEND, "s0"])
def test_a_failure_seen_in_server_and_backend_stats_at_different_readings_counts_once(proxy, row):
    proxy.read(stot=1, still_active_in=row)
    reports = [proxy.read() for _ in range(4)]
    assert reports[-1].tasks["t1"] == RequestCounts(started=1, finished=1, errors=1)


@pytest.mark.parametrize("row", [BACKEND, "s0"])
def test_a_failed_attempt_and_a_failed_request_that_are_far_apart_are_unrelated(proxy, row):
    proxy.read(stot=1, still_active_in=row)
    for _ in range(4):
        proxy.read(still_active_in=row)
    reports = [proxy.read() for _ in range(4)]
    assert reports[-1].tasks["t1"].errors == 0


def test_latency_comes_from_the_present_process_and_not_from_quick_failures(proxy):
    timed = ("1 b s0 240 7000\n", "1 b s0 3 3", "1 b s0 -1 2000")
    for line in (*timed, "2 b s0 9000 9000", "1 b s0 -1 4", "1 other s0 5 5", "noise"):
        proxy.meter.add_log_line(line, proxy.names)
    report = proxy.read()
    assert report.tasks["t1"].latency == {250: 1, 3: 1, 2000: 1}
    assert report.routes["web"]["shop.test"].counts.percentile(0.5) == 250
