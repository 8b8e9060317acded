"""The start of ``scripts/simulate``. The order of its steps decides which code gets the simulated time."""

import importlib
import os
import pkgutil
import signal
import sys

from tests.simulation.world import stdlib

_LIBRARIES = ("aiohttp.web", "grpc", "prometheus_client", "pyarrow.acero", "pyarrow.parquet", "unittest.mock")
"""These keep their real locks, because they never wait while they hold one."""
_PACKAGES = (
    "admin",
    "agent",
    "commands",
    "copies",
    "dataplane",
    "model",
    "node",
    "placement",
    "report",
    "services",
    "store",
)
"""All their modules are imported before the run, because `fix_orders` must see each class."""


def start():
    if sys.flags.hash_randomization:
        sys.exit("A seed repeats its run only with PYTHONHASHSEED=0. Use scripts/simulate.")
    # The settings of this machine must not change the run.
    for name in list(os.environ):
        if name.startswith(("ETCDMETA_", "ETCDCTL_")):
            del os.environ[name]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for name in _LIBRARIES:
        importlib.import_module(name)
    stdlib.install()
    for name in _PACKAGES:
        package = importlib.import_module(f"etcdmeta.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)

    from tests.simulation.command import main
    from tests.simulation.world.ordering import fix_orders

    fix_orders()
    return main()


if __name__ == "__main__":
    try:
        sys.exit(start())
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(128 + signal.SIGINT)
