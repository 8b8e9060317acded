"""A node whose /read takes a selection, which is optional. It reads all rows, and filters them."""

import re

from tests.foreign.node import Node


def split_unescaped(text, separator):
    return re.split(rf"(?<!\\){separator}", text)


def unescape(text):
    return re.sub(r"\\([, =])", r"\1", text)


def parse_series(key):
    """Returns the measurement and the tags."""
    measurement, *pairs = split_unescaped(key, ",")
    return unescape(measurement), dict(map(unescape, split_unescaped(pair, "=")) for pair in pairs)


class SelectingNode(Node):
    def is_selected(self, row, selection):
        """``selection``: the list of values for each parameter."""
        _, series, field, *_ = row
        measurement, tags = parse_series(series)
        texts = {"measurement": measurement, "series": series, "field": field}
        texts |= {f"tag.{name}": value for name, value in tags.items()}
        return all(self.matches(texts.get(name, ""), wanted) for name, wanted in selection.items())

    def matches(self, text, wanted):
        return text in wanted
