"""The reference node of whichever release runs this file. A busy machine causes no mark, as with `patient_times`."""

from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.reference import main

if __name__ == "__main__":
    for name in ("send_timeout", "hang", "disk_hang", "lasting_problem"):
        assert hasattr(DEFAULT_TIMES, name)
        object.__setattr__(DEFAULT_TIMES, name, 120.0)
    main()
