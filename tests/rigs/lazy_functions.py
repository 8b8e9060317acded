"""Functions whose call does not run their body. That would raise ZeroDivisionError."""


async def coroutine(*_):
    raise ZeroDivisionError


async def forgets_await(*_):
    return coroutine()


def generator(*_):
    yield 1 / 0


async def async_generator(*_):
    yield 1 / 0


class OwnAwaitable:
    def __await__(self):
        return generator()


LAZY_FUNCTIONS = [coroutine, forgets_await, generator, async_generator, OwnAwaitable]
