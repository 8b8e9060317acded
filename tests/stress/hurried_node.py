"""The reference node, for which a fifth of a second is an hour. Its grace period stays a day."""

from etcdmeta.model.durations import SECOND
from etcdmeta.reference import main
from tests.compat.sized_node import shorten_times

HURRIED_PROGRAM = ("-m", __name__)
LEAST_LENGTH = SECOND // 5

if __name__ == "__main__":
    shorten_times(LEAST_LENGTH, pause=0.05)
    main()
