"""The Python surface as text, and whether today's code still has it.

Objects are inspected while they run: a static tool such as griffe does not see the names that `etcdmeta._compat` adds.
"""

from __future__ import annotations

import enum
import inspect
import pkgutil
import re
from functools import cache

from etcdmeta.api.offered import find_members, find_offered, is_described


@cache
def _attributes(cls):
    """The members that only instances have."""
    return {name for name in find_members(cls) if not hasattr(cls, name)}


def describe_python():
    """Yields a path and its description, for each object, and for each member that is not described at a base."""
    found = find_offered()
    classes = {value: path for path, value in reversed(found.items()) if inspect.isclass(value)}
    for path, value in found.items():
        name = ":".join(path.rsplit(".", 1))
        is_plain_error = inspect.isclass(value) and issubclass(value, Exception) and "__init__" not in vars(value)
        yield name, "" if is_plain_error else describe_object(value)
        if inspect.isclass(value) and classes[value] == path:
            inherited = {member for base in value.__mro__[1:] if base in classes for member in find_members(base)}
            members = {member: describe_member(value, member) for member in find_members(value).keys() - inherited}
            if attributes := sorted(member for member, text in members.items() if not text):
                yield f"{name}.*", " ".join(attributes)
            yield from ((f"{name}.{member}", text) for member, text in members.items() if text)


def describe_object(value, prefer=()):
    """``(a b= * c=5)`` for what can be called: ``=`` marks optional arguments; those after ``*`` need their name."""
    if not is_described(value):
        return ""
    if inspect.isclass(value) and (issubclass(value, enum.Enum) or vars(value).get("_is_protocol")):
        return ""
    if hasattr(value, "model_fields"):  # pydantic's signature depends on whether the model was used before
        value.model_rebuild()
        fields = value.model_fields.items()
        words = [name + ("" if field.is_required() else describe_default(field.default)) for name, field in fields]
        return f"(* {' '.join(words)})"
    return describe_signature(value, prefer)


def describe_member(cls, name, prefer=()):
    """Empty for a field, a property or a constant. Raises AttributeError."""
    member = getattr(cls, name) if name not in _attributes(cls) else getattr(cls, name, None)
    if name.startswith("__"):  # called by Python itself
        return ""
    if isinstance(member, enum.Enum) and type(member) is cls and isinstance(member, str | int):
        return f"={member.value}"
    is_field = name in getattr(cls, "__dataclass_fields__", ())
    return (
        describe_signature(member, prefer)
        if not is_field and (inspect.isfunction(member) or inspect.ismethod(member))
        else ""
    )


def describe_signature(function, prefer):
    """``prefer``: names to use for arguments that have an old and a new one."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # inherited from a built-in class
        return ""
    wrapped = (
        function
        if not inspect.isclass(function)
        else function.__new__
        if issubclass(function, tuple)
        else function.__init__
    )
    old_names = {new: old for old, new in getattr(wrapped, "old_arguments", {}).items() if old in prefer}
    words = []
    for parameter in parameters:
        if parameter.kind is parameter.KEYWORD_ONLY and not {"*", "*args"} & set(words):
            words.append("*")
        variable = {parameter.VAR_POSITIONAL: "*args", parameter.VAR_KEYWORD: "**"}.get(parameter.kind)
        if parameter.name != "self":
            default = "" if parameter.default is parameter.empty else describe_default(parameter.default)
            words.append(variable or old_names.get(parameter.name, parameter.name) + default)
    return "async" * inspect.iscoroutinefunction(function) + f"({' '.join(words)})"


def describe_default(value):
    """``=``, and the value if it is None, a number or a text that fits into one word."""
    value = value.value if isinstance(value, enum.Enum) else value
    value = int(value) if isinstance(value, float) and value.is_integer() else value
    is_plain = value is None or isinstance(value, int | float | str)
    return f"={value!r}" if is_plain and not re.search(r"[\s*()]", repr(value)) else "="


def find_python_breaks(path, recorded):
    """Yields each path that does not work as recorded, and why."""
    module, _, qualified = path.partition(":")
    name, _, member = qualified.partition(".")
    if member == "*":
        for attribute in recorded.split():
            yield from find_python_breaks(f"{module}:{name}.{attribute}", "")
        return
    try:
        value = pkgutil.resolve_name(f"{module}:{name}")
    except (ImportError, AttributeError):
        if not member:
            yield path, "is gone"
        return
    _, names = _parse(recorded)
    try:
        today = describe_member(value, member, names) if member else describe_object(value, names)
    except AttributeError:
        yield path, "is gone"
        return
    if "(" in recorded and "(" in today:
        yield from ((path, problem) for problem in compare_signatures(recorded, today))
    elif recorded != today and (member or recorded):
        yield path, f"was {recorded or 'an attribute'}, is {today or 'an attribute'}"


def compare_signatures(old, new):
    """Yields why a call that fits ``old`` may not fit ``new``."""
    (old_positions, old_names), (new_positions, new_names) = _parse(old), _parse(new)
    if old.startswith("async") != new.startswith("async"):
        yield "differs in async"
    if lost := [n for n in old_names if n not in new_names and (n == "*args" or "**" not in new_names)]:
        yield f"lost {' '.join(lost)}"
    if needed := [name for name, default in new_names.items() if not default and old_names.get(name, "=")]:
        yield f"needs {' '.join(needed)}"
    for name, default in old_names.items():
        if default not in {"", "="} and new_names.get(name, "") not in {"", default}:
            yield f"has {name}{new_names[name]} instead of {default[1:]}"
    if new_positions[: len(old_positions)] != old_positions:
        yield "has other positions"


def _parse(signature):
    """The names of the positional arguments; and of all, their default from ``=`` on, empty if they are required."""
    text = signature.removeprefix("async").strip("()")
    words = [word.partition("=") for word in text.split() if word != "*"]
    names = {name: "=" if name.startswith("*") else sign + default for name, sign, default in words}
    return [word.partition("=")[0] for word in text.partition("*")[0].split()], names
