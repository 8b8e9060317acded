"""Old names of members and arguments, which warn and lead to their successors."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Mapping
from importlib import import_module
from types import FunctionType
from typing import Any

from etcdmeta._compat.tables import Successor


def warn(old: str, new: str) -> None:
    """Warns at the line that called the caller."""
    warnings.warn(f"{old} is deprecated; use {new}", DeprecationWarning, stacklevel=3)


def load(successor: Successor) -> Any:
    module, _, name = (successor if isinstance(successor, str) else f"_compat.{successor[0]}").partition(":")
    return getattr(import_module(f"etcdmeta.{module}"), name)


class OldMember:
    """A descriptor, because ``__getattr__`` would slow down the access to all attributes of a class."""

    def __init__(self, cls: type, name: str, successor: Successor) -> None:
        self._name = name
        self._successor = successor
        self.__deprecated__ = f"{cls.__name__}.{name}", successor if isinstance(successor, str) else successor[1]

    def __get__(self, instance: object, owner: type) -> Any:
        if not isinstance(self._successor, str):
            value = load(self._successor).__get__(instance, owner)
        elif instance is None:
            value = getattr(owner, self._successor, self)  # a field exists only in instances
        else:
            # A subclass that overrides the old name gets here by `super()`, and must not get its own method back.
            overriding = [cls for cls in owner.__mro__ if vars(cls).get(self._name, self) is not self]
            value = getattr(super(overriding[-1], instance) if overriding else instance, self._successor)
        if instance is None and isinstance(value, FunctionType):
            return self._warning_when_called(value)  # tools such as `help` and `mock` look at all methods
        if instance is not None or (not hasattr(type(value), "__set__") and value is not self):
            warn(*self.__deprecated__)
        return value

    def _warning_when_called(self, method: FunctionType) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            warn(*self.__deprecated__)
            return method(*args, **kwargs)

        return call


def add_members(cls: Any, members: Mapping[str, Successor]) -> None:
    """Adds old members to a class. A subclass that overrides one of them overrides its successor."""
    renamed = {old: new for old, new in members.items() if isinstance(new, str)}
    for old, successor in members.items():
        setattr(cls, old, OldMember(cls, old, successor))
        if successor in getattr(cls, "__class_vars__", ()):
            cls.__class_vars__.add(old)  # or pydantic takes it for a field of a subclass

    def adopt_overrides(subclass: Any, /, **options: Any) -> None:
        super(cls, subclass).__init_subclass__(**options)
        for old, new in renamed.items():
            if old in vars(subclass) and new not in vars(subclass):
                warn(f"{cls.__name__}.{old} in {subclass.__name__}", new)
                setattr(subclass, new, vars(subclass)[old])

    if "__init_subclass__" not in vars(cls):
        cls.__init_subclass__ = classmethod(adopt_overrides)


def accept_old_arguments(function: Callable[..., Any], name: str, renamed: Mapping[str, str]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if kwargs:
            for old, new in renamed.items():
                if old in kwargs:  # `dataclasses.replace` passes the new name, too
                    warn(f"{name}({old}=)", f"{new}=")
                    kwargs[new] = kwargs.pop(old)
        return function(*args, **kwargs)

    vars(call)["old_arguments"] = renamed
    return call


def accept_old_call(function: Callable[..., Any], name: str, successor: tuple[str, str]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except TypeError as error:
            if error.__traceback__ and error.__traceback__.tb_next:
                raise  # the arguments did fit
        result = load(successor)(function, *args, **kwargs)
        warn(f"this form of {name}()", successor[1])
        return result

    return call
