"""The manual's conversions, which a node with Parquet files needs before a release can open them."""

import importlib
import re

from tests.compat.versions import ROOT, V0_4, V0_5, V0_6

_HEADINGS = {V0_4: "Go back to 0.5.0", V0_5: "Go back to 0.5.0", V0_6: "Go back to 0.6.0"}


def find_conversion(release):
    """Returns the module that the manual runs."""
    _, section = (ROOT / "etcdmeta/docs/changes.md").read_text().split(f"### {_HEADINGS[release]}")
    return re.search(r"`python -m (\S+) DATA_DIR`", section)[1]


def convert_for(release, node):
    """The node must be stopped. This saves the start of a process; ``blocks.py`` runs the commands themselves."""
    assert importlib.import_module(find_conversion(release)).main([str(node.folder)]) == 0
