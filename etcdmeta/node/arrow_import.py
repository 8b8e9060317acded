"""Imports pyarrow before any other module of a node does, to explain why that fails beside NumPy 1.

pyarrow does not declare which NumPy it needs. So pip installs its newest version, and `pip check` finds no conflict.
"""

import sys
from contextlib import suppress

# pyarrow imports this at its first use of pandas. By then the main thread may have returned, and the import would fail.
with suppress(RuntimeError):
    import concurrent.futures.thread  # noqa: F401 - only the import matters

try:
    import pyarrow  # noqa: F401 - only the attempt matters
except ImportError as error:
    _numpy_version = getattr(sys.modules.get("numpy"), "__version__", "")
    if not _numpy_version.startswith("1."):
        raise
    raise ImportError(
        f"a node needs pyarrow, which cannot be imported beside NumPy {_numpy_version}; pyarrow 26 and later need "
        "NumPy 2; run `pip install 'pyarrow>=23,<26'` to keep your NumPy, or `pip install 'numpy>=2'`",
        name="pyarrow",
    ) from error
