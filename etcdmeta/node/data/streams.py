"""How rows and answers come step by step, and how their sender says that it is still working.

Close each of these generators if you do not read it to its end. That ends the sender's work.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from enum import Enum
from typing import Final

import pyarrow as pa

from etcdmeta.node.data.batches import Batch


class Working(Enum):
    """The type of `WORKING`."""

    WORKING = "still working"


WORKING: Final = Working.WORKING
"""A stream yields this while it has nothing else, so that its receiver can tell long work from a hang."""

Pages = AsyncGenerator[Batch, None]
"""Batches of rows, in the order of their keys. None of them is empty."""

OwnerPages = AsyncGenerator[Batch | Working, None]
"""`Pages` with `WORKING` while their owner skips rows. Only those recovered from damaged files have no order."""

Answering = AsyncGenerator[pa.Table | Working, None]
"""Yields `WORKING` now and then, and finally the whole answer."""
