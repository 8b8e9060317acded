"""Builds the site into the directory of the argument. A link that leads nowhere fails the build."""

import gc
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from sphinx.cmd.build import build_main

from tests.docs.site.sources import write_sources


def build_site(target: Path) -> int:
    with TemporaryDirectory() as work:
        sources = Path(work, "sources")
        write_sources(sources)
        print("building the site, which takes up to a minute", file=sys.stderr)
        folders = ["--conf-dir", str(Path(__file__).parent), "--doctree-dir", str(Path(work, "doctrees"))]
        return build_main(["--quiet", "--fail-on-warning", *folders, str(sources), str(target)])


if __name__ == "__main__":
    gc.set_threshold(1_000_000)  # Sphinx keeps most of its objects, so frequent collections would only cost time.
    site = Path(sys.argv[1])
    if code := build_site(site):
        sys.exit(code)
    print(site / "index.html")
