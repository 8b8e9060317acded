"""How rows and answers come step by step.

Close each of these generators if you do not read it to its end. That ends the sender's work.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator

import pyarrow as pa

from etcdmeta.dataplane.streams import Working
from etcdmeta.node.data.batches import Batch

Pages = AsyncGenerator[Batch, None]
"""Batches of rows, in the order of their keys. None of them is empty."""

OwnerPages = AsyncGenerator[Batch | Working, None]
"""`Pages` with `WORKING` while their owner skips rows. Only those recovered from damaged files have no order."""

Answering = AsyncGenerator[pa.Table | Working, None]
"""Yields `WORKING` now and then, and finally the whole answer."""
