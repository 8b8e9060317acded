"""The reference node of today or of a release since 0.6.0, which sends even its smallest shards as whole files.

A release imports its own package and tests, so the names below must stay those of the release.
"""

from pathlib import Path

from etcdmeta.reference import main
from tests.rigs.whole_files import use_whole_files


def whole_file_program(version):
    """Returns Python's arguments. Only a module can be forked, but a release does not have this one."""
    return ("-m", __name__) if version.path == Path(__file__).parents[2] else ("-P", __file__)


if __name__ == "__main__":
    use_whole_files()
    main()
