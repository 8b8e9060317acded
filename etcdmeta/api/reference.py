"""Writes the API reference as plain text, from signatures and docstrings."""

from __future__ import annotations

import enum
import inspect
import re
import textwrap
from collections.abc import Iterator, Mapping
from typing import Any

from etcdmeta.api.lookup import ApiEntry, look_up
from etcdmeta.api.offered import (
    PACKAGE,
    Alias,
    find_members,
    format_annotation,
    is_described,
    read_attributes,
    read_public_names,
    unwrap_member,
)
from etcdmeta.api.overview import TASKS

_INTRODUCTION = """Later versions keep everything that is listed here, and everything that earlier releases offered.
A name that was replaced gives a DeprecationWarning with its successor. All other names are private."""
_ACCIDENTAL = "An internal part that stays only because a release has offered it. New programs do not need it."
_BUILT_IN_ERRORS = (TimeoutError, ValueError)
_INDENT = "    "


def format_reference(offered: Mapping[str, Any], name: str = PACKAGE, *, width: int = 80) -> list[str]:
    """Returns the lines about a package, class, function or member; by default about everything. Raises `NotFound`.

    ``offered``: from `etcdmeta.api.offered.find_offered`.
    """
    entries, others = look_up(offered, name)
    classes = {value for value in offered.values() if inspect.isclass(value)}
    lines = [*_wrap_text(_INTRODUCTION, "", width), ""] if name == PACKAGE else []
    if name == PACKAGE:
        entries = _put_most_needed_first(entries)
    for entry in entries:
        lines += _format_with_members(entry, classes, width)
        lines += [""] * bool(lines[-1])
    if others:
        commands = [f"  etcdmeta help api {path}" for path in others]
        lines += [f"Also called {name}:", *commands, ""]
    return lines[:-1]


def _put_most_needed_first(entries: list[ApiEntry]) -> list[ApiEntry]:
    most_needed = [path for names in TASKS.values() for path in names]
    places = {path: place for place, path in enumerate(most_needed)}
    return sorted(entries, key=lambda entry: places.get(entry.path, len(places)))


def _format_with_members(entry: ApiEntry, classes: set[type], width: int) -> Iterator[str]:
    path, value = entry.path, entry.value
    members = find_members(value) if inspect.isclass(value) else {}
    if entry.member:
        yield from _format_entry(*_describe_member(path, entry.member, members[entry.member]), "", width)
        return
    heading, text = _describe_object(path, value, classes)
    if path in read_public_names().accidental:
        text = f"{_ACCIDENTAL}\n\n{text}".strip()
    yield from _format_entry(heading, text, "", width)
    bases = classes & set(getattr(value, "__mro__", ())[1:])
    inherited = {member for base in bases for member in find_members(base)}
    for member, owner in members.items():
        if member not in inherited and not member.startswith("_"):
            yield from _format_entry(*_describe_member(member, member, owner), _INDENT, width)


def _describe_object(path: str, value: Any, classes: set[type]) -> tuple[str, str]:
    """Returns heading and text. ``classes``: all that are offered."""
    if isinstance(value, Alias):
        return f"{path} = {value.definition}", value.doc
    if not is_described(value):
        return f"{path} = {value!r}" if isinstance(value, int | float | str) else path, ""
    if not inspect.isclass(value):
        return _format_function(path, value), inspect.getdoc(value) or ""
    text = inspect.cleandoc(value.__doc__ or "")
    texts = [] if text.startswith(f"{value.__name__}(") else [text]  # what Python writes for dataclasses and tuples
    # A private base has no entry in which a reader could follow the reference.
    named = [base for base in value.__bases__ if is_described(base) and f"`{base.__name__}`" in text]
    texts += [f"{base.__name__}: {inspect.getdoc(base)}" for base in named if base not in classes]
    constructor = vars(value).get("__init__")
    texts.append(inspect.cleandoc(constructor.__doc__ or "") if constructor else "")
    if bases := [base.__name__ for base in value.__mro__[1:] if base in classes or base in _BUILT_IN_ERRORS]:
        texts.append(f"Subclass of {', '.join(bases)}.")
    has_no_arguments = issubclass(value, enum.Enum | Exception) or vars(value).get("_is_protocol")
    arguments = "" if has_no_arguments else _format_arguments(value, typed=not inspect.get_annotations(value))
    return f"class {path}{arguments}", "\n\n".join(filter(None, texts))


def _describe_member(title: str, name: str, owner: type) -> tuple[str, str]:
    member = vars(owner).get(name)
    function = unwrap_member(member)
    if inspect.isfunction(function) and name not in inspect.get_annotations(owner):
        text = inspect.getdoc(function) or ""
        if callable(method := getattr(owner, name)):
            return _format_function(title, method), text
        return f"{title}: {format_annotation(function.__annotations__.get('return', Any))}", text
    value = owner[name].value if issubclass(owner, enum.Enum) and name in owner.__members__ else member
    if isinstance(value, int | float | str):
        title += f" = {value!r}"
    elif annotation := inspect.get_annotations(owner).get(name):
        title += f": {format_annotation(annotation)}"
    return title, read_attributes(owner).get(name, "")


def _format_function(title: str, function: Any) -> str:
    result = inspect.signature(function).return_annotation
    returns = "" if result in (inspect.Signature.empty, "None", None) else f" -> {format_annotation(result)}"
    return f"{'async ' * inspect.iscoroutinefunction(function)}{title}{_format_arguments(function)}{returns}"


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


def _format_entry(heading: str, text: str, indent: str, width: int) -> Iterator[str]:
    yield from _wrap(heading, indent, indent + 2 * _INDENT, width)
    if text:
        yield from _wrap_text(text, indent + _INDENT, width)
        yield ""


def _wrap_text(text: str, indent: str, width: int) -> Iterator[str]:
    """Fills paragraphs and the items of lists. Indented examples stay as they are."""
    for number, paragraph in enumerate(text.replace("``", "`").split("\n\n")):
        yield from [""] * bool(number)
        if paragraph.startswith((" ", ">>>")):
            yield from textwrap.indent(paragraph, indent).splitlines()
            continue
        for item in re.split(r"\n(?=- |\d\. |[A-Z]\w+: )", paragraph):
            yield from _wrap(" ".join(item.split()), indent, indent + "  " * item.startswith("- "), width)


def _wrap(text: str, first: str, later: str, width: int) -> list[str]:
    return textwrap.wrap(
        text, width, initial_indent=first, subsequent_indent=later, break_long_words=False, break_on_hyphens=False
    )
