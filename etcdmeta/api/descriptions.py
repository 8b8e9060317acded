"""What the API reference says about each name, from signatures and docstrings."""

from __future__ import annotations

import enum
import inspect
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Literal, NamedTuple

from etcdmeta.api.lookup import ApiEntry
from etcdmeta.api.offered import (
    Alias,
    find_members,
    format_annotation,
    is_described,
    read_attributes,
    unwrap_member,
)

INTRODUCTION = """A program that follows the manual of a release keeps working in the next one, and
``etcdmeta help changes`` has the steps for each exception. Names that are not listed here are private."""
_BUILT_IN_ERRORS = (TimeoutError, ValueError)


class Description(NamedTuple):
    """One entry of the reference."""

    kind: Literal["class", "function", "async function", "value"]
    name: str
    text: str
    signature: str = ""
    """The arguments of a class or a function, in parentheses, and the result."""
    annotation: str = ""
    value: str = ""
    members: tuple[Description, ...] = ()


def describe_entries(offered: Mapping[str, Any], entries: Iterable[ApiEntry]) -> Iterator[Description]:
    """A class comes with its members, except for those that it inherits from another one in ``offered``."""
    classes = {value for value in offered.values() if inspect.isclass(value)}
    for path, value, member in entries:
        owners = find_members(value) if inspect.isclass(value) else {}
        if member:
            yield _describe_member(path, member, owners[member])
            continue
        described = _describe_object(path, value, classes)
        bases = classes & set(getattr(value, "__mro__", ())[1:])
        inherited = {name for base in bases for name in find_members(base)}
        own = [name for name in owners if name not in inherited and not name.startswith("_")]
        yield described._replace(members=tuple(_describe_member(name, name, owners[name]) for name in own))


def _describe_object(path: str, value: Any, classes: set[type]) -> Description:
    """``classes``: all that are offered."""
    if isinstance(value, Alias):
        return Description("value", path, value.doc, value=value.definition)
    if not is_described(value):
        return Description("value", path, "", value=repr(value) if isinstance(value, int | float | str) else "")
    if not inspect.isclass(value):
        return _describe_function(path, value, inspect.getdoc(value) or "")
    return _describe_class(path, value, classes)


def _describe_class(path: str, cls: type, classes: set[type]) -> Description:
    constructor = vars(cls).get("__init__")
    paragraphs = [
        _read_own_docstring(cls),
        *_quote_private_bases(cls, classes),
        inspect.cleandoc(constructor.__doc__ or "") if constructor else "",
        _name_offered_bases(cls, classes),
    ]
    has_no_arguments = issubclass(cls, enum.Enum | Exception) or vars(cls).get("_is_protocol")
    arguments = "" if has_no_arguments else _format_arguments(cls, typed=not inspect.get_annotations(cls))
    return Description("class", path, "\n\n".join(filter(None, paragraphs)), signature=arguments)


def _read_own_docstring(cls: type) -> str:
    """Leaves out the one that Python writes for a dataclass or a named tuple."""
    text = inspect.cleandoc(cls.__doc__ or "")
    return "" if text.startswith(f"{cls.__name__}(") else text


def _quote_private_bases(cls: type, classes: set[type]) -> list[str]:
    """Returns the docstring of each private base that the class refers to, because such a base has no entry."""
    private = [base for base in cls.__bases__ if is_described(base) and base not in classes]
    named = [base for base in private if f"`{base.__name__}`" in _read_own_docstring(cls)]
    return [f"{base.__name__}: {inspect.getdoc(base)}" for base in named]


def _name_offered_bases(cls: type, classes: set[type]) -> str:
    bases = [base.__name__ for base in cls.__mro__[1:] if base in classes or base in _BUILT_IN_ERRORS]
    return f"Subclass of {', '.join(bases)}." if bases else ""


def _describe_member(title: str, name: str, owner: type) -> Description:
    member = vars(owner).get(name)
    function = unwrap_member(member)
    if inspect.isfunction(function) and name not in inspect.get_annotations(owner):
        text = inspect.getdoc(function) or ""
        if callable(method := getattr(owner, name)):
            return _describe_function(title, method, text)
        return Description(
            "value", title, text, annotation=format_annotation(function.__annotations__.get("return", Any))
        )
    text = read_attributes(owner).get(name, "")
    value = owner[name].value if issubclass(owner, enum.Enum) and name in owner.__members__ else member
    if isinstance(value, int | float | str):
        return Description("value", title, text, value=repr(value))
    annotation = inspect.get_annotations(owner).get(name)
    return Description("value", title, text, annotation=format_annotation(annotation) if annotation else "")


def _describe_function(title: str, function: Any, text: str) -> Description:
    result = inspect.signature(function).return_annotation
    returns = "" if result in (inspect.Signature.empty, "None", None) else f" -> {format_annotation(result)}"
    signature = _format_arguments(function) + returns
    return Description(
        "async function" if inspect.iscoroutinefunction(function) else "function", title, text, signature
    )


def _format_arguments(function: Any, *, typed: bool = True) -> str:
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # inherited from a built-in class
        return ""
    parts: list[str] = []
    for parameter in parameters:
        if parameter.kind is parameter.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        text = str(parameter.replace(annotation=parameter.empty, default=parameter.empty))
        if typed and parameter.annotation is not parameter.empty:
            text += f": {format_annotation(parameter.annotation)}"
        if (default := parameter.default) is not parameter.empty:
            shown = repr(default.value if isinstance(default, enum.Enum) else default)
            text += (" = " if ":" in text else "=") + ("..." if "<" in shown or len(shown) > 30 else shown)
        if parameter.name != "self":
            parts.append(text)
    return f"({', '.join(parts)})"
