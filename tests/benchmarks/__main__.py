"""``python -m tests.benchmarks`` runs the benchmarks. ``scripts/bench`` calls it."""

import sys

from tests.benchmarks.run import main

if __name__ == "__main__":  # the other client of `delivery` imports this module anew
    sys.exit(main())
