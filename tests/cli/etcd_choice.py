"""Marks for modules that run many commands. On a real etcd, each spends much of its time on its connection.

With ``pytestmark = mostly_in_process``, the endpoints of the shared etcd lead `MetaStore.open` to an etcd in the test's
process. Mark the main test of each feature with `on_real_etcd`, and also each test that reaches etcd in another way,
such as from a process. Fixtures with ``autouse`` or a wider scope run earlier, so they always get the real etcd.
With ``--soak``, all tests use the real etcd.
"""

import pytest

mostly_in_process = pytest.mark.usefixtures("_in_process_etcd")
on_real_etcd = pytest.mark.usefixtures("_real_etcd")
