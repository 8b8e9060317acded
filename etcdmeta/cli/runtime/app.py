"""The framework of the command line: lazily imported commands, and global options that work in any position.

A command module builds its commands like this::

    app = command_group("db")            # or single_command(), for a command without subcommands

    @subcommand(app, "list")
    def list_(session: CliSession) -> None:
        ...

A dataclass can declare options that belong together, in the same way as the parameters of a function. A command that
has a parameter of this type gets all of them: see `subcommand`, and `etcdmeta.cli.commands.plan_run.PlanOptions`.

Help is typer's plain text, not its rich one: importing rich for every ``--help`` takes longer than importing typer.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import fields, is_dataclass
from difflib import get_close_matches
from functools import cache, wraps
from typing import Annotated, Any, TypeVar, get_args, get_type_hints

import typer
from typer.core import TyperCommand, TyperGroup
from typer.exceptions import TyperException
from typer.models import OptionInfo, ParameterInfo

from etcdmeta.cli.runtime.completion import find_completer
from etcdmeta.cli.runtime.help_format import HelpLayout
from etcdmeta.cli.runtime.known_names import suggest_similar_names
from etcdmeta.cli.runtime.session import CliSession, can_show_old_data, check_at_generation
from etcdmeta.cli.runtime.standard_streams import refuse_stream
from etcdmeta.cli.tree import COMMANDS, HELP_SECTIONS, LOG_FORMATS, OUTPUT_FORMATS, TopLevelCommand, translate_command
from etcdmeta.errors import NotFound, Unavailable
from etcdmeta.quoting import quote_word

PROGRAM = "etcdmeta"

_GLOBAL_OPTIONS_HINT = (
    "Global options (-o json, --endpoints, --cluster, …) can be given before or after the command; "
    "`etcdmeta --help` lists them."
)

F = TypeVar("F", bound=Callable[..., Any])


@cache
def make_root_command() -> TyperGroup:
    """Return the complete ``etcdmeta`` command. It is built once, so do not change it."""
    app = _new_typer(cls=RootGroup, no_args_is_help=True, context_settings={"help_option_names": ["-h", "--help"]})
    app.callback()(global_options)
    return typer.main.get_group(app)


def command_group(name: str) -> typer.Typer:
    """Create the application of a group such as ``db``. Add its commands with `subcommand`."""
    text = next(command.help for command in COMMANDS if command.name == name)
    app = _new_typer(name=name, cls=SubcommandGroup, no_args_is_help=True, help=text)
    app.callback()(lambda: None)  # without a callback, typer turns a group with one command into that command
    return app


def single_command() -> typer.Typer:
    """Create the application of a command without subcommands, such as ``health``. Add it with `subcommand`."""
    return _new_typer()


def subcommand(
    app: typer.Typer,
    name: str,
    *session_options: inspect.Parameter,
    epilog: str | None = None,
    cls: type[TyperCommand] | None = None,
) -> Callable[[F], F]:
    r"""Decorator that adds a function to ``app`` as a command. What the function returns is the exit code; None is 0.

    The docstring of the function is the help text, and its first line appears in the list of commands. ``epilog`` is
    printed below the options. Its paragraphs are wrapped to the width of the terminal, except those that begin with a
    line that is only ``\b``. If a parameter has a dataclass as its type, the command gets the fields as options.
    ``session_options``: `YES` and `DRY_RUN`, if the command supports them. The session has their values.
    The shell completes a parameter according to its ``metavar``; see `find_completer`.
    """

    def decorate(function: F) -> F:
        adapted = _adapt_parameters(function, session_options, app.info.name or "", name)
        app.command(name, cls=cls or Subcommand, epilog=epilog)(adapted)
        return function

    return decorate


def _adapt_parameters(
    function: Callable[..., Any], session_options: Sequence[inspect.Parameter], group: str, command: str
) -> Callable[..., Any]:
    """Return a function for typer: with typer's context instead of the session, and with the fields of dataclasses."""
    signature = inspect.signature(function, eval_str=True)
    bundles: dict[str, Any] = {
        name: param.annotation for name, param in signature.parameters.items() if is_dataclass(param.annotation)
    }
    parameters = []
    for param in signature.parameters.values():
        if param.name in bundles:
            types = get_type_hints(param.annotation, include_extras=True)
            parameters += [
                inspect.Parameter(field.name, param.KEYWORD_ONLY, default=field.default, annotation=types[field.name])
                for field in fields(param.annotation)
            ]
        else:
            annotation = typer.Context if param.annotation is CliSession else param.annotation
            parameters.append(param.replace(kind=param.KEYWORD_ONLY, annotation=annotation))
    parameters = [*(_with_completion(param, group, command) for param in parameters), *session_options]

    @wraps(function)
    def call(**values: Any) -> Any:
        for option in session_options:
            del values[option.name]
        for name, bundle in bundles.items():
            values[name] = bundle(**{field.name: values.pop(field.name) for field in fields(bundle)})
        if "session" in values:
            values["session"] = values["session"].obj
        return function(**values)

    call.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    call.__annotations__ = {param.name: param.annotation for param in parameters}
    return call


def _with_completion(param: inspect.Parameter, group: str, command: str) -> inspect.Parameter:
    """Make the shell complete the parameter, if its ``metavar`` says how."""
    declared = copy(getattr(param.annotation, "__metadata__", [None])[0])  # commands share their annotations
    if not isinstance(declared, ParameterInfo):
        return param
    option = str(declared.default) if isinstance(declared, OptionInfo) else None  # in `Annotated`, this is the flag
    declared.autocompletion = declared.autocompletion or find_completer(group, command, declared.metavar or "", option)
    return param.replace(annotation=Annotated[get_args(param.annotation)[0], declared])


class _SuggestingGroup(HelpLayout, TyperGroup):
    """Answers an unknown command with a usage error that names the right one."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] not in self.list_commands(ctx) and not ctx.resilient_parsing and not args[0].startswith("-"):
            ctx.fail(_describe_unknown_command(ctx, args))
        return super().resolve_command(ctx, args)


class RootGroup(_SuggestingGroup):
    """The top level: lists `COMMANDS`, and imports only the one that is called."""

    def list_commands(self, ctx: Any) -> list[str]:  # noqa: ARG002  typer's signature
        return [command.name for command in COMMANDS]

    def get_command(self, ctx: Any, cmd_name: str) -> Any:  # noqa: ARG002  typer's signature
        for entry in COMMANDS:
            if entry.name == cmd_name:
                return _load_command(entry)
        return None

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        group = _load_subcommand(args[0], args[1]) if len(args) > 1 else None
        return super().resolve_command(ctx, args) if group is None else (args[0], group, args[1:])

    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002  typer's signature
        # The names are padded, so that the descriptions of all sections begin in the same column.
        width = max(len(command.name) for command in COMMANDS)
        for heading, commands in HELP_SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(command.name.ljust(width), command.help) for command in commands])


@cache
def _load_command(entry: TopLevelCommand) -> Any:
    command = typer.main.get_command(entry.load())
    command.name = entry.name
    return command


@cache
def _load_subcommand(group: str, name: str) -> TyperGroup | None:
    """Return the group with only this subcommand, or None if there is none. Loading the others takes up to 40 ms."""
    entry = next((entry for entry in COMMANDS if entry.name == group), None)
    if entry is None:
        return None
    app = copy(entry.load(until=name))
    app.registered_commands = [command for command in app.registered_commands if command.name == name]
    return typer.main.get_group(app) if app.registered_callback and app.registered_commands else None


class _GlobalOptionsMixin:
    """Accepts the global options, and mentions them in the help. An own option of the same name takes precedence."""

    epilog: str | None

    def get_params(self, ctx: Any) -> list[Any]:
        own = super().get_params(ctx)  # type: ignore[misc]
        taken = {flag for param in own for flag in param.opts}
        return [*own, *(param for param in _hidden_global_options() if taken.isdisjoint(param.opts))]

    def format_epilog(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002  typer's signature
        for text in filter(None, (self.epilog, _GLOBAL_OPTIONS_HINT)):
            formatter.write_paragraph()
            formatter.write_text(text.strip("\n"))


class SubcommandGroup(_GlobalOptionsMixin, _SuggestingGroup):
    """A group of subcommands that accepts the global options, too."""


class Subcommand(_GlobalOptionsMixin, HelpLayout, TyperCommand):
    """A command that accepts the global options, too."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """A path accepts ``-`` only if its help says so. This looks at the words, because a `Path` loses ``./``."""
        values = {} if ctx.resilient_parsing else self.make_parser(ctx).parse_args(list(args))[0]
        for param in self.params:
            if getattr(param, "metavar", "") in ("FILE", "DIR") and "- is standard" not in getattr(param, "help", ""):
                value = values.get(param.name or "")
                for path in value if isinstance(value, list | tuple) else [value]:
                    refuse_stream(path, param.opts[0] if param.opts[0].startswith("-") else "this argument")
        return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Run the command. Usage error if ``--at-generation`` is given and the command does not support it."""
        if isinstance(ctx.obj, CliSession):
            check_at_generation(ctx, ctx.obj)
            ctx.obj.may_show_old_data = can_show_old_data(ctx)
        try:
            return super().invoke(ctx)
        except NotFound as error:
            if ctx.obj.has_store:
                with suppress(Unavailable):  # some commands do not wait for the data
                    suggest_similar_names(error, ctx.obj.store().latest(), ctx.params)
            raise


def _new_typer(**options: Any) -> typer.Typer:
    return typer.Typer(
        add_completion=False,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        suggest_commands=False,
        **options,
    )


@cache
def _hidden_global_options() -> tuple[Any, ...]:
    """The global options as parameters that groups and subcommands accept but do not list in their help."""
    params = [copy(param) for param in make_root_command().params]
    for param in params:
        param.hidden = True  # type: ignore[attr-defined]
    return tuple(params)


def _describe_unknown_command(ctx: Any, arguments: list[str]) -> str:
    """Say which command to use instead. ``arguments`` begin with the unknown word."""
    group = ctx.command_path.split()[1:]
    # Parsing takes the global options out of the words, and stores them for the suggested command.
    parser = Subcommand(PROGRAM, add_help_option=False)
    first, *more = parser.make_context(
        PROGRAM, arguments, parent=ctx, ignore_unknown_options=True, allow_extra_args=True
    ).args
    words = [*(first.split() or [first]), *more]  # a statement of InfluxQL may be in quotes
    words[-1] = words[-1].removesuffix(";")
    # The message names only the first word, because the others may contain a password.
    unknown = f"no command {' '.join([*group, words[0]])!r}"
    as_query = "" if group else _suggest_query(" ".join([first, *more]))
    for name, rest in translate_command([*group, *words]):
        noun, verb, *_ = name.split()
        if command := ctx.find_root().command.get_command(ctx, noun).commands.get(verb):
            suggestion = " ".join(map(quote_word, [PROGRAM, *name.split(), *_translate_arguments(command, rest)]))
            return f"{unknown}; use `{suggestion}`" + (as_query and f" or `{as_query}`")
    if as_query:
        return f"{unknown}; use `{as_query}`"
    known = ctx.command.list_commands(ctx)
    similar = get_close_matches(words[0].lower(), known)
    return f"{unknown}; " + (f"did you mean {' or '.join(similar)}?" if similar else f"available: {' '.join(known)}")


def _suggest_query(text: str) -> str:
    """Return the command that executes the text, if that is InfluxQL about metadata without a password. Else ""."""
    if " " not in text or "://" in text:
        return ""
    from etcdmeta.errors import InvalidQuery
    from etcdmeta.influxql.parser import parse_query
    from etcdmeta.influxql.statements import DataAccess, NewPassword

    try:
        statements = parse_query(text.replace("--", "?"))  # here it begins an option, not a comment
    except InvalidQuery:
        return ""
    if not statements or any(isinstance(statement.action, DataAccess | NewPassword) for statement in statements):
        return ""
    return f"{PROGRAM} query {quote_word(text)}"


def _translate_arguments(command: Any, words: Sequence[str]) -> Sequence[str]:
    """Return the words if the command accepts them as its arguments, else ``--help``."""
    if len(words) == 2 and words[0].lower() in ("on", "for"):  # SHOW RETENTION POLICIES ON metrics
        words = words[1:]
    # Clauses of InfluxQL would be taken for names, and URLs may contain passwords.
    if any(word.lower() in ("on", "to", "from", "with", "--help") or "://" in word for word in words):
        return ["--help"]
    words = [word[1:-1] if re.fullmatch(r'"[^".]+"', word) else word for word in words]
    try:
        command.make_context(PROGRAM, list(words), help_option_names=[])  # typer would keep its default, without -h
    except TyperException:
        return ["--help"]
    return words


# --- The global options. They are parameters of every command, but `CliSession.flags` has their values.


def _store_global_option(ctx: typer.Context, param: typer.CallbackParam, value: Any) -> None:
    """Save the value in the session. If an option is given twice, the last one counts; ``-v`` is counted."""
    if value is None or value is False or value == 0 or not isinstance(ctx.obj, CliSession):
        return
    name = str(param.name)
    ctx.obj.flags[name] = ctx.obj.flags.get(name, 0) + value if name == "verbose" else value


def _print_version(ctx: typer.Context, value: bool) -> None:
    if value and not ctx.resilient_parsing:
        make_root_command().main(["version"], prog_name=PROGRAM, standalone_mode=False, obj=ctx.obj)
        raise typer.Exit


def _global_option(flags: str, help: str, kind: Any = str, **more: Any) -> inspect.Parameter:  # noqa: A002
    """``flags``: separated by spaces."""
    more.setdefault("callback", _store_global_option)
    more.setdefault("autocompletion", find_completer("", "", more.get("metavar", ""), flags))
    option = typer.Option(*flags.split(), help=help, expose_value=False, show_default=False, **more)
    name = flags.split("--")[1].split(maxsplit=1)[0].replace("-", "_")
    return inspect.Parameter(
        name,
        inspect.Parameter.KEYWORD_ONLY,
        default=False if kind is bool else None,
        annotation=Annotated[kind if kind is bool else kind | None, option],
    )


def global_options(**_values: None) -> None:
    """Manage the metadata of a clustered time-series database, stored in etcd."""


global_options.__signature__ = inspect.Signature([  # type: ignore[attr-defined]
    _global_option(
        "--endpoints",
        "Endpoints of etcd, or agent://HOST:PORT,… to use agents instead.  [default: localhost:2379]",
        metavar="HOST:PORT,…",
    ),
    _global_option("--no-sync", "Use only these endpoints; do not follow etcd's member list.", bool),
    _global_option("--cluster", "Cluster name; its keys are below /etcdmeta/NAME/.", metavar="NAME"),
    _global_option(
        "--user", "etcd user name. The password is read from ETCDMETA_PASSWORD or asked for.", metavar="NAME"
    ),
    _global_option("--cacert", "CA certificate (PEM).", metavar="FILE"),
    _global_option("--cert", "Client certificate (PEM).", metavar="FILE"),
    _global_option("--key", "Private key of the client certificate (PEM).", metavar="FILE"),
    _global_option("--token-file", "File with a node's token, for agents that ask for one.", metavar="FILE"),
    _global_option("--config", "Configuration file with settings and contexts.", metavar="FILE"),
    _global_option("--context", "Context of the configuration file to use.", metavar="NAME"),
    _global_option("--timeout", "Time limit for the whole command, such as 30s or 10m.", metavar="DURATION"),
    _global_option(
        "-o --output",
        f"Output format: {', '.join(OUTPUT_FORMATS)}.",
        metavar="FORMAT",
        autocompletion=lambda: OUTPUT_FORMATS,
    ),
    _global_option("-q --quiet", "Print only data, and warnings or errors about it.", bool),
    _global_option("-v --verbose", "Print what is being tried; -vv prints everything.", int, count=True),
    _global_option(
        "--log-format",
        "Format of the messages on stderr: text or json.",
        metavar="FORMAT",
        autocompletion=lambda: LOG_FORMATS,
    ),
    _global_option(
        "--at-generation", "Show the metadata as it was at this generation (lists, screens).", int, metavar="N", min=1
    ),
    _global_option("--ascii", "Print words instead of symbols.", bool),
    _global_option("--raw", "With -o csv, tsv or name: do not escape formulas, control characters and commas.", bool),
    _global_option("--version", "Print the versions, as `etcdmeta version` does.", bool, callback=_print_version),
])  # fmt: skip


# --- Options that several commands have in common

DRY_RUN = _global_option("--dry-run", "Show what would be checked and written, without changing anything.", bool)
YES = _global_option("--yes -y", "Do not ask for confirmation.", bool)

Force = Annotated[bool, typer.Option("--force", help="Override the rule that forbids this; requires --reason.")]
Reason = Annotated[str, typer.Option("--reason", metavar="TEXT", help="Why this is done; stored in the history.")]
ExitCode = Annotated[bool, typer.Option("--exit-code", help="Exit with 10, 11 or 12 if the result is not ok.")]
Patience = Annotated[str, typer.Option(metavar="DURATION", help="How long to wait for a node that does not answer.")]
