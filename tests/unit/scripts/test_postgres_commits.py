from scripts.benchmarks.postgres.commits import Commit, Server, by_replaced_servers, longest_wait

OLD, NEW = Server(100.0, "10.0.0.9"), Server(200.0, "10.0.0.3")


def commit(server, sent_at, acknowledged_at):
    return Commit(0, "m1", server, sent_at, acknowledged_at)


def test_a_commit_by_the_old_server_after_the_first_commit_of_the_new_one_is_detected():
    late = commit(OLD, 5, 6)
    assert by_replaced_servers([commit(OLD, 1, 2), late, commit(NEW, 3, 4)]) == [late]


def test_a_commit_whose_answer_was_only_delayed_is_not_blamed_on_a_replaced_server():
    assert by_replaced_servers([commit(NEW, 3, 4), commit(OLD, 1, 9), commit(NEW, 10, 11)]) == []


def test_the_longest_wait_for_a_commit_includes_both_ends_of_the_measured_period():
    commits = [commit(OLD, at, at) for at in (10, 14, 11)]
    assert longest_wait(commits, 9, 15) == 3
    assert longest_wait(commits, 0, 15) == 10
    assert longest_wait(commits, 9, 20) == 6
    assert longest_wait(commits, 20, 50) == 30
