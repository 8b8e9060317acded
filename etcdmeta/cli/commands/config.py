"""``etcdmeta config``: shows the settings and where each one comes from, and tests them."""

from __future__ import annotations

from etcdmeta.cli.runtime.app import command_group, subcommand
from etcdmeta.cli.runtime.exit_codes import find_exit_code
from etcdmeta.cli.runtime.passwords import find_etcd_password
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.errors import EtcdMetaError
from etcdmeta.report.items import Item
from etcdmeta.report.listing import Column, Listing, problem_column


class SettingItem(Item, kind="SettingList", plural="settings"):
    """``value`` is null if the setting is not set. For the password it only says whether there is one."""

    name: str
    value: str | None
    source: str


class EndpointItem(Item, kind="EndpointList", plural="endpoints"):
    """An endpoint of etcd. ``problem`` is null if it answered."""

    endpoint: str
    version: str | None
    problem: str | None


app = command_group("config")


@subcommand(
    app,
    "show",
    epilog="The first of these sources that has a value is used: flag, ETCDMETA_*, ETCDCTL_*, the selected context of "
    "the configuration file, the top level of that file, default.",
)
def show(session: CliSession) -> None:
    """Show each setting and where it comes from. Passwords are not shown."""
    settings, file = session.settings, session.settings.file
    items = [
        SettingItem(name=s.name, value=settings.display_value(s), source=s.source)
        for s in (file.path, file.context, *settings)
    ]
    password = find_etcd_password(settings, session.environ, session.stdin, can_prompt=session.can_prompt)
    items.append(
        SettingItem(name="password", value="(set)", source=password[0])
        if password
        else SettingItem(name="password", value=None, source="not set")
    )
    columns: tuple[Column[SettingItem], ...] = (
        Column("SETTING", lambda item: item.name),
        Column("VALUE", lambda item: item.value),
        Column("FROM", lambda item: item.source),
    )
    session.output.print_listing(Listing(SettingItem, items, columns))


@subcommand(app, "test")
def test(session: CliSession) -> int:
    """Test the settings.

    Asks every endpoint for its version, then reads the cluster.
    """
    answers = session.store(sync=False).members(timeout=session.remaining_seconds())
    items = [
        EndpointItem(endpoint=endpoint, version=None, problem=str(answer))
        if isinstance(answer, EtcdMetaError)
        else EndpointItem(endpoint=endpoint, version=answer.version or None, problem=None)
        for endpoint, answer in answers.items()
    ]
    columns: tuple[Column[EndpointItem], ...] = (
        Column("ENDPOINT", lambda item: item.endpoint),
        Column("ETCD", lambda item: item.version),
        problem_column(lambda item: item.problem or ""),
    )
    session.output.print_listing(Listing(EndpointItem, items, columns))
    problems = [answer for answer in answers.values() if isinstance(answer, EtcdMetaError)]
    if problems:
        return find_exit_code(problems[0])
    _, info = session.read_snapshot()
    session.note(f"cluster {session.settings.cluster!r}: id {info.cluster_id}, generation {info.generation}")
    return 0
