"""The option ``--keep-expired`` of `import` and `restore`; see `etcdmeta.backup.expired`."""

from __future__ import annotations

from typing import Annotated

import typer

KeepExpired = Annotated[
    bool,
    typer.Option(
        "--keep-expired",
        help="Keep shard groups that have expired: their policies keep data forever, until you set a duration again. "
        "It also turns each max size off.",
    ),
]
