"""The option ``--id-margin`` of the commands that restore the metadata."""

from __future__ import annotations

from typing import Annotated

import typer

from etcdmeta.model.epochs import MAX_ID_MARGIN

IdMargin = Annotated[
    int | None,
    typer.Option(
        "--id-margin",
        metavar="N",
        min=0,
        max=MAX_ID_MARGIN,
        help="How many ids of each kind to skip above all known ones, because lost changes may have used them. "
        "By default, the number grows with time.",
    ),
]
