"""The layout of ``--help``. Typer's own shows Python's types, as in ``<list[int]>``, and ranges such as ``x>=1``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from copy import copy
from typing import Any, NamedTuple

import typer
from typer.core import TyperArgument, TyperGroup, TyperOption

_CHOICES = re.compile(r"<(?:list\[)?([^]>]+)]?>")
_LOWER_LIMIT = re.compile(r"\bx>=(\d+)")
_RANGE = re.compile(r"\b(\d+)<=x<=(\d+)")


class _HelpFormatter(typer.Context.formatter_class):  # type: ignore[valid-type,misc]  # typer does not export it
    """Keeps options, `commands` and [defaults] on one line, by hiding their hyphens and spaces while typer wraps."""

    _UNBREAKABLE = re.compile(r"`[^`]*`|\[[^]]*\]|-")
    _MAX_LENGTH = 44  # of the narrowest column; typer would cut a longer word anywhere

    def write_text(self, text: str) -> None:
        super().write_text(self._protect(text))

    def write_dl(self, rows: Sequence[tuple[str, str]]) -> None:
        super().write_dl([(term, self._protect(text)) for term, text in rows])

    def getvalue(self) -> str:
        return str(super().getvalue()).replace("\0", "-").replace("\1", " ")

    def _protect(self, text: str) -> str:
        def hide(match: re.Match[str]) -> str:
            return match[0].replace("-", "\0").replace(" ", "\1" if len(match[0]) <= self._MAX_LENGTH else " ")

        return self._UNBREAKABLE.sub(hide, text)


class _Context(typer.Context):
    formatter_class = _HelpFormatter


class _HelpRow(NamedTuple):
    spelling: str
    description: str


class HelpLayout:
    """A base for typer's commands and groups, which spells their parameters as manual pages do.

    The ``metavar`` of an argument is only its name. The brackets and the dots follow from its type and its default.
    """

    context_class: Any = _Context

    def collect_usage_pieces(self: Any, ctx: Any) -> list[str]:  # noqa: ARG002  typer's signature
        arguments = [_spell_argument(param) for param in self.params if isinstance(param, TyperArgument)]
        subcommand = [self.subcommand_metavar] if isinstance(self, TyperGroup) else []
        return [self.options_metavar, *arguments, *subcommand]

    def format_options(self: Any, ctx: Any, formatter: Any) -> None:
        shown = [param for param in self.get_params(ctx) if not param.hidden]
        sections = {
            "Arguments": [_describe_argument(param, ctx) for param in shown if isinstance(param, TyperArgument)],
            "Options": [_describe_option(param, ctx) for param in shown if isinstance(param, TyperOption)],
        }
        for heading, rows in sections.items():
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)
        if isinstance(self, TyperGroup):
            self.format_commands(ctx, formatter)


def _name_argument(argument: Any) -> str:
    return str(argument.metavar or argument.name.upper())


def _spell_argument(argument: Any) -> str:
    name = _name_argument(argument)
    if argument.nargs != 1:
        name += "..."
    return name if argument.required else f"[{name}]"


def _describe_argument(argument: Any, ctx: Any) -> _HelpRow:
    plain = copy(argument)
    plain.required = False  # The usage line says that already.
    return _HelpRow(_name_argument(argument), _HelpRow(*plain.get_help_record(ctx)).description)


def _describe_option(option: Any, ctx: Any) -> _HelpRow:
    """Respells typer's text, because each of its versions keeps the choices and the range in other attributes."""
    row = _HelpRow(*option.get_help_record(ctx))
    description = _LOWER_LIMIT.sub(r"at least \1", row.description)
    description = _RANGE.sub(r"\1 to \2", description)
    return _HelpRow(_CHOICES.sub(r"\1", row.spelling), description)
