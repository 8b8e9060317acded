"""Shows whether the nodes join writes: their metrics tell how many requests there were for each call of ``merge``."""

import re
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from etcdmeta.demo.writer import ask_node

_SCRAPE_SECONDS = 5.0
_TIMEOUT_SECONDS = 2.0
_SAMPLES = {
    "node requests": 'etcdmeta_request_seconds_count{operation="write"}',
    "merges": 'etcdmeta_storage_call_seconds_count{method="merge"}',
}


class MergeCounts:
    """``addresses``: those of the nodes' metrics. The last seconds of a node that is killed are left out."""

    def __init__(self, addresses):
        self._addresses = addresses
        self._by_process = {}
        """The counters begin at 0 when a node starts again."""

    @property
    def figures(self):
        return sum(self._by_process.values(), Counter())

    @contextmanager
    def running(self):
        stopping = threading.Event()

        def keep_scraping():
            while not stopping.wait(_SCRAPE_SECONDS):
                self.scrape()

        with ThreadPoolExecutor(1) as threads:
            scraping = threads.submit(keep_scraping)
            try:
                yield
            finally:
                stopping.set()
        scraping.result()
        self.scrape()

    def scrape(self):
        for address in self._addresses:
            answer = ask_node(address, "/metrics", timeout=_TIMEOUT_SECONDS)
            if answer.is_success:
                process = address, _read_sample(answer.text, "process_start_time_seconds")
                counts = {figure: int(_read_sample(answer.text, sample)) for figure, sample in _SAMPLES.items()}
                self._by_process[process] = Counter(counts)


def _read_sample(text, sample):
    """A node has no sample for ``merge`` before the first call."""
    found = re.search(rf"^{re.escape(sample)} (\S+)$", text, re.MULTILINE)
    return float(found[1]) if found else 0


def format_joining(figures):
    """The merges include those of copies and of the threaded router, so the ratio understates the joining."""
    requests, merges = figures["node requests"], figures["merges"]
    if not merges:
        return "unknown, because no node has reported a merge"
    return (
        f"{requests:,} successful write requests ÷ {merges:,} merges = {requests / merges:.2f} "
        "(without joining, at most 1 ÷ the serving owners)"
    )
