from scripts.benchmarks.postgres.commits import Commit, Server, by_replaced_servers, longest_wait

OLD, NEW = Server(100.0, "10.0.0.9"), Server(200.0, "10.0.0.3")


def commit(server, sent_at, acknowledged_at):
    return Commit(0, "m1", server, sent_at, acknowledged_at)


def test_a_commit_that_an_old_server_takes_after_its_successors_first_is_found():
    late = commit(OLD, 5, 6)
    assert by_replaced_servers([commit(OLD, 1, 2), late, commit(NEW, 3, 4)]) == [late]


def test_an_answer_that_a_stall_has_delayed_is_no_second_server():
    assert by_replaced_servers([commit(NEW, 3, 4), commit(OLD, 1, 9), commit(NEW, 10, 11)]) == []


def test_the_longest_wait_may_be_at_either_end_of_the_span_or_all_of_it():
    commits = [commit(OLD, at, at) for at in (10, 14, 11)]
    assert longest_wait(commits, 9, 15) == 3
    assert longest_wait(commits, 0, 15) == 10
    assert longest_wait(commits, 9, 20) == 6
    assert longest_wait(commits, 20, 50) == 30
