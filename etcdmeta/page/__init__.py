"""The status page on an agent's HTTP port: ``Agent(config, routes=page_routes)``.

It shows the items and the advice of the command line, so it belongs to this layer. `documents` makes the JSON, and
`server` serves it. In the browser, page.js follows the events and writes the text, and map.js draws the shards.
"""

from etcdmeta.page.server import page_routes

__all__ = ["page_routes"]
