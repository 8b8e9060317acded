import threading

import pytest

from etcdmeta.store.inbox import Inbox
from tests.store.worlds import TIMEOUT


def test_items_are_taken_together_and_in_order():
    inbox = Inbox()
    for timeout in (None, 0, TIMEOUT):
        inbox.put(1)
        inbox.put(None)
        assert inbox.take_all(timeout) == [1, None]
    assert inbox.take_all(0) == []


@pytest.mark.long
def test_a_wait_ends_although_its_time_is_over_before_it_begins():
    """Otherwise a command stays with the committing thread until the next one arrives. That needs a rare delay."""
    inbox, left = Inbox(), []

    def wait_often():
        for _ in range(30_000):
            inbox.put(1)
            inbox.take_all(None)
            left.extend(inbox.take_all(1e-9))

    thread = threading.Thread(target=wait_often, daemon=True)
    thread.start()
    thread.join(6 * TIMEOUT)
    assert (thread.is_alive(), left) == (False, [])
