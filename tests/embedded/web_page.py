"""What a web page can ask of an etcd through its visitor's browser."""

import base64
import json
from contextlib import closing
from http.client import HTTPConnection

from tests.rigs.waiting import TIMEOUT

_FIRST_KEY = base64.b64encode(b"\0").decode()
_ALL_KEYS = json.dumps({"key": _FIRST_KEY, "range_end": _FIRST_KEY})
_HEADERS = {"Origin": "http://page.example", "Content-Type": "text/plain"}
_REQUESTS = [("POST", "/v3/kv/range", _ALL_KEYS), ("POST", "/v3beta/kv/range", _ALL_KEYS), ("GET", "/v2/keys", None)]


def ask_for_all_keys(endpoint):
    """Returns the statuses of the responses, as a set."""
    statuses = set()
    for method, path, body in _REQUESTS:
        with closing(HTTPConnection(endpoint, timeout=TIMEOUT)) as connection:
            connection.request(method, path, body, _HEADERS)
            statuses.add(connection.getresponse().status)
    return statuses
