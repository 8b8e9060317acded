"""Lets the simulation look at a node before and after a call, without changing what the node does."""

import inspect
from contextlib import closing
from functools import wraps
from unittest.mock import patch

from tests.simulation.world.scheduler import scheduler


def observe(owner, name, probe):
    """Runs ``probe`` with the calling `Node` and the arguments, at each call of a function or coroutine function.

    A probe may have one ``yield``, which gets the result. What follows it does not run if the call raises an error.
    """
    original = getattr(owner, name)

    def begin(arguments, options):
        steps = _run_probe(probe, scheduler.fiber.process.machine, *arguments, **options)
        _advance(steps, None)
        return closing(steps)

    def call(*arguments, **options):
        with begin(arguments, options) as steps:
            return _advance(steps, original(*arguments, **options))

    async def call_async(*arguments, **options):
        with begin(arguments, options) as steps:
            return _advance(steps, await original(*arguments, **options))

    patch.object(owner, name, wraps(original)(call_async if inspect.iscoroutinefunction(original) else call)).start()


def require(condition, finding):
    """An assertion would not do, because the node may catch its error."""
    if not condition:
        scheduler.findings.append(finding)


def _run_probe(probe, *arguments, **options):
    yield from probe(*arguments, **options) or ()


def _advance(steps, result):
    """No other thread runs meanwhile, so the probe sees a single moment."""
    scheduler.may_preempt = False
    try:
        steps.send(result)
    except StopIteration:
        pass
    except Exception:  # noqa: BLE001 - it ends the run
        scheduler.report_error("the simulation itself has failed")
    scheduler.may_preempt = True
    return result
