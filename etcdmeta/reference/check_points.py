"""Checks that backups of points are complete and unchanged. It needs no cluster, and exits with 1 if one is not."""

import argparse
import sys
from collections.abc import Sequence

from etcdmeta.errors import PointsRefused
from etcdmeta.node.point_backups import check_points


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m etcdmeta.reference.check_points", description=__doc__)
    about = "an answer of /read?format=arrow, plain or in gzip; - is standard input"
    parser.add_argument("files", metavar="FILE", nargs="+", help=about)
    exit_code = 0
    for file in parser.parse_args(arguments).files:
        try:
            count = check_points("/dev/stdin" if file == "-" else file)
        except (PointsRefused, OSError) as error:
            sys.stderr.write(f"error: {file}: {error}\n")
            exit_code = 1
        except KeyboardInterrupt:
            return 130
        else:
            sys.stdout.write(f"{file}: complete, {count:,} rows\n")
    return exit_code


if __name__ == "__main__":
    raise SystemExit(main())
