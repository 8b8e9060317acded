"""The grammar of InfluxQL 1.x: one method for each statement, which also names the privileges that it needs."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy, DropPolicy
from etcdmeta.commands.query import DropContinuousQuery
from etcdmeta.commands.subscription import CreateSubscription, DropSubscription
from etcdmeta.commands.user import DropUser, GrantPrivilege, RevokePrivilege, SetAdmin
from etcdmeta.errors import InvalidQuery, MessageTooLarge
from etcdmeta.influxql.clauses import ClauseParser
from etcdmeta.influxql.scanner import REDACTED, QueryLimits, Scanner, format_duration, quote_string
from etcdmeta.influxql.scanner import quote_identifier as quote
from etcdmeta.influxql.show import PRIVILEGE_NAMES
from etcdmeta.influxql.statements import DataAccess, DropShard, NewContinuousQuery, NewPassword, Show, Statement
from etcdmeta.model.durations import Duration
from etcdmeta.model.names import mask_destination
from etcdmeta.model.states import Privilege, SubscriptionMode

_POLICY_OPTIONS: Final = {
    "DURATION": "duration",
    "REPLICATION": "replicas",
    "SHARD": "group_duration",
    "DEFAULT": "default",
    "NAME": "policy",
}
"""The first keyword of an option → the field of the command."""
_DELETION: Final = re.compile(r"DELETE\s*(FROM|WHERE)|DROP\s*(SERIES|MEASUREMENT)", re.IGNORECASE)
"""Without bounds of words, because lines may have been joined without a space."""


def parse_query(
    text: str,
    database: str = "",
    parameters: Mapping[str, object] | None = None,
    *,
    limit: int | None = None,
    max_tokens: int | None = None,
    max_token_characters: int | None = None,
    max_repeated_characters: int | None = None,
    may_be_joined: bool = False,
) -> list[Statement]:
    """Parses statements that are separated by semicolons. Raises `InvalidQuery`, which never shows a password.

    ``database``: for statements that name none. ``parameters``: the values for ``$name``. After ``limit``
    statements, or beyond another of the `QueryLimits`, it raises `MessageTooLarge`, without reading the rest.
    ``may_be_joined``: the text may have lost the ends of its lines, as with ``curl -d @FILE``.
    """
    scanner = Scanner(text, parameters or {}, QueryLimits(max_tokens, max_token_characters, max_repeated_characters))
    parser, statements = _Parser(scanner, database), list[Statement]()
    while not scanner.accept("EOF"):
        if not scanner.accept(";"):
            if len(statements) == limit:
                raise MessageTooLarge(
                    f"the query has more than {limit} statements", rule=f"the limit is {limit}", remedy="split it"
                )
            statements.append(parser.statement())
            if scanner.next.kind != "EOF":
                scanner.expect(";")
    if may_be_joined and scanner.last_comment:
        _refuse_swallowed_deletion(statements, scanner.last_comment)
    return statements


def _refuse_swallowed_deletion(statements: list[Statement], comment: str) -> None:
    """Refuses a comment that may hide a condition of a deletion, or the whole deletion."""
    if statements:
        is_deletion = any(statement.deletes_points for statement in statements)
    else:
        is_deletion = _DELETION.search(comment) is not None
    if is_deletion:
        raise InvalidQuery(
            "cannot delete by a query of one line with a comment",
            rule="the comment may have swallowed later lines",
            remedy="remove it, or send the file with curl --data-urlencode q@FILE",
        )


class _Parser:
    """The method for a statement gets its first keywords as ``head``, and parses the rest."""

    def __init__(self, scanner: Scanner, database: str) -> None:
        self._scanner = scanner
        self._database = database

    def _list_rules(self) -> dict[str, Callable[[str], Statement]]:
        """In the order in which InfluxDB's errors list the keywords.

        They are not kept, because that cycle would hold the text of the query until a garbage collection.
        """
        return {
            "SELECT": self._select,
            "DELETE": self._delete,
            "SHOW CONTINUOUS QUERIES": self._show_continuous_queries,
            "SHOW DATABASES": self._show_databases,
            "SHOW DIAGNOSTICS": self._show_module,
            "SHOW FIELD KEY": self._series,
            "SHOW FIELD KEYS": self._series,
            "SHOW GRANTS FOR": self._show_grants,
            "SHOW MEASUREMENT": self._series,
            "SHOW MEASUREMENTS": self._series,
            "SHOW QUERIES": self._series,
            "SHOW RETENTION POLICIES": self._show_policies,
            "SHOW SERIES": self._series,
            "SHOW SHARD GROUPS": self._show,
            "SHOW SHARDS": self._show,
            "SHOW STATS": self._show_module,
            "SHOW SUBSCRIPTIONS": self._show,
            "SHOW TAG KEY": self._series,
            "SHOW TAG KEYS": self._series,
            "SHOW TAG VALUES": self._series,
            "SHOW USERS": self._show,
            "CREATE CONTINUOUS QUERY": self._create_continuous_query,
            "CREATE DATABASE": self._create_database,
            "CREATE USER": self._create_user,
            "CREATE RETENTION POLICY": self._create_policy,
            "CREATE SUBSCRIPTION": self._create_subscription,
            "DROP CONTINUOUS QUERY": self._drop_continuous_query,
            "DROP DATABASE": self._drop_database,
            "DROP MEASUREMENT": self._drop_measurement,
            "DROP RETENTION POLICY": self._drop_policy,
            "DROP SERIES": self._delete,
            "DROP SHARD": self._drop_shard,
            "DROP SUBSCRIPTION": self._drop_subscription,
            "DROP USER": self._drop_user,
            "EXPLAIN": self._explain,
            "GRANT": self._grant_or_revoke,
            "REVOKE": self._grant_or_revoke,
            "ALTER RETENTION POLICY": self._alter_policy,
            "SET PASSWORD": self._set_password,
            "KILL QUERY": self._kill_query,
        }

    def statement(self) -> Statement:
        head, rules = "", self._list_rules()
        while head not in rules:
            if head == "SHOW" and self._scanner.accept_word("SERVERS"):  # from InfluxDB 0.9; not a keyword in 1.x
                return self._show("SHOW SERVERS")
            prefix = head and head + " "
            keywords = (rule.removeprefix(prefix).split()[0] for rule in rules if rule.startswith(prefix))
            head = prefix + self._scanner.expect(*dict.fromkeys(keywords))
        return rules[head](head)

    def _name_on_database(self, head: str, name: str = "") -> tuple[str, str, str]:
        """Parses ``name ON database``. Also returns the text of the statement so far."""
        name, database = name or self._scanner.identifier(), self._scanner.after("ON").identifier()
        return name, database, f"{head} {quote(name)} ON {quote(database)}"

    # --- SHOW

    def _show(self, head: str) -> Statement:
        return Statement(head, Show(head.removeprefix("SHOW ")))

    def _show_databases(self, head: str) -> Statement:
        return Statement(head, Show("DATABASES"), privileges=())

    def _show_continuous_queries(self, head: str) -> Statement:
        return Statement(head, Show("CONTINUOUS QUERIES"), ((Privilege.READ, self._database),))

    def _show_policies(self, head: str) -> Statement:
        named = self._scanner.accept("ON") and self._scanner.identifier()
        database, text = named or self._database, head + (named and f" ON {quote(named)}")
        return Statement(text, Show("RETENTION POLICIES", database), ((Privilege.READ, database),))

    def _show_grants(self, head: str) -> Statement:
        user = self._scanner.identifier()
        return Statement(f"{head} {quote(user)}", Show("GRANTS", user))

    def _show_module(self, head: str) -> Statement:
        module = self._scanner.accept("FOR") and self._scanner.expect("string")
        return Statement(head + (module and f" FOR {quote_string(module)}"), Show(head.removeprefix("SHOW "), module))

    # --- Databases, retention policies, shards

    def _create_database(self, head: str) -> Statement:
        scanner, options = self._scanner, {}
        name = scanner.identifier()
        text = f"{head} {quote(name)}"
        if scanner.accept("WITH"):
            keywords = ("DURATION", "REPLICATION", "SHARD", "NAME")
            options = {keyword: self._option(keyword) for keyword in keywords if scanner.accept(keyword)}
            self._refuse_write_limits()
            if not options:
                raise scanner.unexpected(*sorted(keywords))
            text += " WITH" + _format_options(_without_defaults(options), str)
        return Statement(text, CreateDatabase(name=name, **_fields(options)))

    def _drop_database(self, head: str) -> Statement:
        name = self._scanner.identifier()
        return Statement(f"{head} {quote(name)}", DropDatabase(name=name))

    def _create_policy(self, head: str) -> Statement:
        scanner = self._scanner
        name, database, text = self._name_on_database(head)
        options = {"DURATION": self._option(scanner.expect("DURATION"))}
        keywords = ("REPLICATION", "SHARD", "DEFAULT")
        options |= {keyword: self._policy_option(keyword) for keyword in keywords if scanner.accept(keyword)}
        self._refuse_write_limits()
        command = CreatePolicy(database=database, name=name, **_fields(options))
        return Statement(text + _format_options(_without_defaults(options)), command)

    def _alter_policy(self, head: str) -> Statement:
        scanner, keywords = self._scanner, ("DURATION", "REPLICATION", "SHARD", "DEFAULT")
        # InfluxDB 0.9 called its first policy "default", so that keyword is a name here.
        name, database, text = self._name_on_database(head, scanner.accept("DEFAULT").lower())
        options: dict[str, Any] = {}
        while keyword := scanner.accept(*keywords):
            if keyword in options:
                raise scanner.error(f"found duplicate {keyword} option", scanner.previous)
            options[keyword] = self._policy_option(keyword)
        self._refuse_write_limits()
        if not options:
            raise scanner.unexpected(*keywords)
        return Statement(text + _format_options(options), AlterPolicy(database=database, name=name, **_fields(options)))

    def _refuse_write_limits(self) -> None:
        for word in ("PAST", "FUTURE"):
            if self._scanner.accept_word(word):
                problem = f"{word} LIMIT of InfluxDB 1.12 is not supported: remove it"
                raise self._scanner.error(problem, self._scanner.previous)

    def _option(self, keyword: str) -> Any:
        """Parses the value of one of the `_POLICY_OPTIONS`."""
        match keyword:
            case "DURATION":
                return self._scanner.duration()
            case "REPLICATION":
                return self._scanner.integer(1, 2**31 - 1)
            case "SHARD":
                return self._scanner.after("DURATION").duration()
            case "NAME":
                return self._scanner.identifier() or None
        return True

    def _policy_option(self, keyword: str) -> Any:
        value = self._option(keyword)
        if keyword == "SHARD" and self._scanner.previous.kind == "INF":
            raise self._scanner.error("invalid duration INF for shard duration", self._scanner.previous)
        return value

    def _drop_policy(self, head: str) -> Statement:
        name, database, text = self._name_on_database(head)
        return Statement(text, DropPolicy(database=database, name=name), ((Privilege.WRITE, database),))

    def _drop_shard(self, head: str) -> Statement:
        shard_id = self._scanner.integer()
        return Statement(f"{head} {shard_id}", DropShard(shard_id))

    # --- Users. If the quotes of a password are wrong, it can reach to the end of the query.

    def _create_user(self, head: str) -> Statement:
        scanner = self._scanner
        scanner.hides_tokens = True
        user, password = scanner.identifier(), scanner.after("WITH", "PASSWORD").expect("string")
        text = f"{head} {quote(user)} WITH PASSWORD {REDACTED}"
        if admin := bool(scanner.accept("WITH")):
            scanner.after("ALL", "PRIVILEGES")
            text += " WITH ALL PRIVILEGES"
        return Statement(text, NewPassword(user, password, creates_user=True, admin=admin))

    def _set_password(self, head: str) -> Statement:
        scanner = self._scanner
        scanner.hides_tokens = True
        user, password = scanner.after("FOR").identifier(), scanner.after("=").expect("string")
        return Statement(f"{head} FOR {quote(user)} = {REDACTED}", NewPassword(user, password))

    def _drop_user(self, head: str) -> Statement:
        name = self._scanner.identifier()
        return Statement(f"{head} {quote(name)}", DropUser(name=name))

    def _grant_or_revoke(self, head: str) -> Statement:
        scanner, grants = self._scanner, head == "GRANT"
        if not scanner.accept("READ", "WRITE", "ALL"):
            raise scanner.unexpected("READ", "WRITE", "ALL [PRIVILEGES]")
        privilege, preposition = Privilege[scanner.previous.kind], "TO" if grants else "FROM"
        text = f"{head} {PRIVILEGE_NAMES[privilege]}"
        if privilege is Privilege.ALL:
            scanner.accept("PRIVILEGES")
            if scanner.expect("ON", preposition) == preposition:
                user = scanner.identifier()
                return Statement(f"{text} {preposition} {quote(user)}", SetAdmin(name=user, admin=grants))
        else:
            scanner.expect("ON")
        database, user = scanner.identifier(), scanner.after(preposition).identifier()
        command = (GrantPrivilege if grants else RevokePrivilege)(user=user, database=database, privilege=privilege)
        return Statement(f"{text} ON {quote(database)} {preposition} {quote(user)}", command)

    # --- Subscriptions and continuous queries

    def _create_subscription(self, head: str) -> Statement:
        scanner = self._scanner
        name, database, text = self._name_on_database(head)
        policy = scanner.after(".").identifier()
        mode = SubscriptionMode(scanner.after("DESTINATIONS").expect("ALL", "ANY"))
        urls = [scanner.expect("string")]
        while scanner.accept(","):
            urls.append(scanner.expect("string"))
        shown = ", ".join(quote_string(mask_destination(url)[:2048]) for url in urls)
        command = CreateSubscription(database=database, policy=policy, name=name, mode=mode, destinations=tuple(urls))
        return Statement(f"{text}.{quote(policy)} DESTINATIONS {mode} {shown}", command)

    def _drop_subscription(self, head: str) -> Statement:
        name, database, text = self._name_on_database(head)
        policy = self._scanner.after(".").identifier()
        return Statement(f"{text}.{quote(policy)}", DropSubscription(database=database, policy=policy, name=name))

    def _create_continuous_query(self, head: str) -> Statement:
        scanner, resample = self._scanner, {}
        name, database, text = self._name_on_database(head)
        if scanner.accept("RESAMPLE"):
            resample = {key: span for key in ("EVERY", "FOR") if scanner.accept(key) and (span := scanner.duration())}
            if not resample:
                raise scanner.unexpected("EVERY", "FOR")
            text += " RESAMPLE" + "".join(f" {key} {format_duration(span)}" for key, span in resample.items())
        query = ClauseParser(scanner.after("BEGIN", "SELECT"), f"{text} BEGIN ")
        query.select(needs_target=True)
        if query.is_aggregate and not query.interval:
            raise scanner.unexpected("GROUP BY time(...)", found=scanner.previous)
        query.parts.append(" " + scanner.expect("END"))
        shortest = max(query.interval, resample.get("EVERY", query.interval))
        if resample.get("FOR", shortest) < shortest:
            raise scanner.error(
                "FOR duration must be >= GROUP BY time duration: "
                f"must be a minimum of {format_duration(shortest)}, got {format_duration(resample['FOR'])}"
            )
        # As in InfluxDB, a target without a database needs no privilege. Unlike there, each source needs one.
        privileges = ((Privilege.READ, database), *(needed for needed in _privileges(query, "") if needed[1]))
        return Statement(query.text, NewContinuousQuery(database, name, tuple(query.parts)), privileges)

    def _drop_continuous_query(self, head: str) -> Statement:
        name, database, text = self._name_on_database(head)
        return Statement(text, DropContinuousQuery(database=database, name=name), ((Privilege.WRITE, database),))

    # --- Statements for the database

    def _select(self, head: str, prefix: str = "") -> Statement:
        query = ClauseParser(self._scanner, prefix)
        query.select()
        is_read_only = not any(measurement.is_target for measurement in query.measurements)
        return Statement(query.text, DataAccess(head, is_read_only), _privileges(query, self._database))

    def _explain(self, head: str) -> Statement:
        prefix = "EXPLAIN ANALYZE " if self._scanner.accept("ANALYZE") else "EXPLAIN "
        prefix += "VERBOSE " * self._scanner.accept_word("VERBOSE")
        self._scanner.expect("SELECT")
        return self._select(head, prefix)

    def _series(self, head: str) -> Statement:
        query = ClauseParser(self._scanner, head)
        named = query.scope()
        if named is None:  # only for admins, because the agent cannot filter the answer
            return Statement(query.text, DataAccess(head, is_read_only=True))
        database = named or self._database
        privileges = ((Privilege.READ, database), *_privileges(query, database))
        return Statement(query.text, DataAccess(head, is_read_only=True), privileges)

    def _delete(self, head: str) -> Statement:
        query = ClauseParser(self._scanner, head)
        query.deletion()
        privileges = ((Privilege.WRITE, self._database), *_privileges(query, self._database, Privilege.WRITE))
        return Statement(query.text, DataAccess(head, is_read_only=False), privileges)

    def _drop_measurement(self, head: str) -> Statement:
        return Statement(f"{head} {quote(self._scanner.identifier())}", DataAccess(head, is_read_only=False))

    def _kill_query(self, head: str) -> Statement:
        scanner = self._scanner
        text = f"{head} {scanner.integer()}" + (scanner.accept("ON") and f" ON {quote(scanner.identifier())}")
        return Statement(text, DataAccess(head, is_read_only=False))


def _privileges(
    query: ClauseParser, database: str, for_sources: Privilege = Privilege.READ
) -> tuple[tuple[Privilege, str], ...]:
    """What the measurements of a statement require. ``database``: for those that name none."""
    return tuple(
        (Privilege.WRITE if measurement.is_target else for_sources, measurement.database or database)
        for measurement in query.measurements
    )


def _fields(options: Mapping[str, Any]) -> dict[str, Any]:
    return {_POLICY_OPTIONS[keyword]: value for keyword, value in options.items()}


def _without_defaults(options: Mapping[str, Any]) -> dict[str, Any]:
    """In a new policy, a shard duration of 0 is the same as none."""
    return {**options, "SHARD": options.get("SHARD") or None}


def _format_options(options: Mapping[str, Any], format_span: Callable[[Duration], str] = format_duration) -> str:
    text = ""
    for keyword in _POLICY_OPTIONS:
        match options.get(keyword):
            case True:
                text += f" {keyword}"
            case Duration() as span:
                text += f" {'SHARD ' if keyword == 'SHARD' else ''}DURATION {format_span(span)}"
            case int(number):
                text += f" {keyword} {number}"
            case str(name):
                text += f" {keyword} {quote(name)}"
    return text
