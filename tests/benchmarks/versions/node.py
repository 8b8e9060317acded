"""A reference node that counts the rows which it sends as a coordinator. With ``WITHOUT_RULE``, it sends no stamps."""

import sys
from collections import Counter

from aiohttp import web

from etcdmeta.node.asking.batch_router import BatchRouter
from etcdmeta.node.asking.routed_rows import RoutedRows
from etcdmeta.reference import main

WITHOUT_RULE = "--without-rule"
COUNTS_PATH = "/counts"

_counts = Counter(sent=0, again=0)


def count_tries() -> None:
    make_try = BatchRouter._try

    async def count_try(router, write, *arguments):
        again = await make_try(router, write, *arguments)
        _counts["sent"] += sum(len(part.rows) for _, parts in write.list_stored() for part in parts)
        _counts["again"] += sum(len(part.rows) for part in again)
        return again

    BatchRouter._try = count_try


async def tell_counts(_: web.Request) -> web.Response:
    return web.json_response(_counts)


if __name__ == "__main__":
    if WITHOUT_RULE in sys.argv:
        sys.argv.remove(WITHOUT_RULE)
        RoutedRows.has_automatic = False
    count_tries()
    main(routes=lambda _: [web.get(COUNTS_PATH, tell_counts)])
