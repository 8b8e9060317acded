from tests.store.conftest import local, world

__all__ = ["local", "world"]
