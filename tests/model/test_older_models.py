"""An update with an older model changes only what its function has changed."""

import copy
import json
import pickle
import uuid
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Annotated, Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, OnErrorOmit, PlainSerializer, create_model

from etcdmeta import CustomRecord, MetaStore

ANN, CY = {"name": "ann", "admin": True}, {"name": "cy", "admin": False}
EARLY, LATE = "2026-01-01T00:00:00.123456789Z", "2026-01-02T00:00:00.987654321Z"


class User(BaseModel):
    name: str


class Codec(StrEnum):
    GZIP = "gzip"
    OTHER = "other"

    @classmethod
    def _missing_(cls, _):
        return cls.OTHER


class Sink(BaseModel):
    kind: Literal["file"]
    size: int = 0


def holding(annotation):
    return create_model("Holder", items=annotation, count=(int, 0))


def merge(model, stored, change):
    record = CustomRecord(database_id=0, name="r", text=json.dumps(stored), version=1)
    return record.merge(change(record.parse(model)))


@pytest.fixture(scope="module")
def store():
    with MetaStore.open("local://", timeout=60) as store:
        store.init_cluster()
        yield store


@pytest.fixture(params=["update_record", "set_record"])
def update(request, store):
    """Stores the items, lets a function replace them through a model, and returns what is stored then."""

    def run(annotation, items, change_items):
        def change(holder):
            holder.items = change_items(holder.items)
            holder.count += 1
            return holder

        model, old = holding(annotation), store.set_record("r", {"items": items, "count": 0})
        if request.param == "update_record":
            new = store.update_record("r", change, model=model)
        else:
            new = store.set_record("r", change(old.parse(model)), if_version=old.version)
        assert new.value["count"] == 1
        return new.value["items"]

    return run


def rename_in_place(user):
    user.name = "bob"
    return user


@pytest.mark.parametrize(
    ("replace", "expected", "is_guess"),
    [
        (lambda _: User(name="bob"), {"name": "bob"}, True),
        (lambda _: User(name="ann"), ANN, True),
        (rename_in_place, ANN | {"name": "bob"}, False),
        (lambda ann: ann.model_copy(update={"name": "bob"}), ANN | {"name": "bob"}, False),
        (lambda ann: ann.model_copy(update={"name": "bob"}, deep=True), ANN | {"name": "bob"}, False),
    ],
)
def test_a_copy_keeps_unknown_fields_and_a_new_name_gets_none(update, caplog, replace, expected, is_guess):
    assert update(list[User], [ANN], lambda users: [replace(users[0])]) == [expected]
    assert update(list[User], [ANN, CY], lambda users: [users[1], replace(users[0])]) == [CY, expected]
    assert update(User, ANN, replace) == expected
    assert caplog.text.count("custom record 'r' had to guess") == (3 if is_guess else 0)
    assert "admin" not in caplog.text


def test_nothing_is_logged_if_nothing_is_at_stake(update, caplog):
    assert update(list[User], [{"name": "ann"}], lambda _: [User(name="bob")]) == [{"name": "bob"}]
    assert update(list[User], [ANN], lambda users: [*users, User(name="bob")]) == [ANN, {"name": "bob"}]
    assert update(list[User], [ANN, CY], lambda users: users[1:]) == [CY]
    assert not caplog.text


@pytest.mark.parametrize(
    ("old", "new", "inherits"),
    [
        ({"id": 1, "name": "ann"}, {"id": 2, "name": "ann"}, False),
        ({"id": 1, "name": "ann"}, {"id": 1, "name": "bob"}, True),
        ({"ID": "x", "name": "ann"}, {"ID": "x", "name": "bob"}, True),
        ({"id": None, "name": "ann"}, {"id": None, "name": "bob"}, False),
        ({"id": "", "name": "ann"}, {"id": "", "name": "bob"}, False),
        ({"user": "a"}, {"user": "b"}, False),
        ({"id": None, "user": "a"}, {"id": None, "user": "b"}, False),
        ({"role": "dev", "name": "ann"}, {"role": "dev", "name": "bob"}, False),
        ({"role": "dev", "name": "ann"}, {"role": "ops", "name": "ann"}, True),
        ({"role": "dev", "username": "ann"}, {"role": "dev", "username": "bob"}, False),
        ({"type": "user", "login": "ann"}, {"type": "user", "login": "bob"}, False),
        ({"role": "dev", "email": "ann@"}, {"role": "dev", "email": "bob@"}, False),
        ({"uid": 1}, {"uid": 2}, False),
        ({"host": "a"}, {"host": "b"}, False),
        ({"user_id": 1}, {"user_id": 2}, False),
        ({"host": "a", "state": "up"}, {"host": "a", "state": "down"}, True),
        ({"limit": 1}, {"limit": 2}, True),
    ],
)
def test_what_names_an_item(update, old, new, inherits):
    item = create_model("Item", **{field: type(value) for field, value in old.items()})
    (result,) = update(list[item], [old | {"admin": True}], lambda _: [item(**new)])
    assert result == (new | {"admin": True} if inherits else new)


class Task(BaseModel):
    id: int | None = None
    name: str


def test_an_equal_id_is_the_same_item_whatever_its_name_and_place(update):
    first, second = {"id": 1, "name": "a", "quota": 5}, {"id": 2, "name": "b", "quota": 7}
    renamed = first | {"name": "c"}
    assert update(list[Task], [first, second], lambda tasks: [Task(id=1, name="c"), tasks[1]]) == [renamed, second]
    swapped = update(list[Task], [first, second], lambda _: [Task(id=2, name="a"), Task(id=1, name="b")])
    assert swapped == [second | {"name": "a"}, first | {"name": "b"}]
    assert update(Task, first, lambda _: Task(id=1, name="c")) == renamed
    assert update(dict[str, Task], {"k": first}, lambda _: {"k": Task(id=1, name="c")}) == {"k": renamed}
    assert update(Task, first, lambda _: Task(id=2, name="a")) == {"id": 2, "name": "a"}
    assert update(Task, {"name": "a", "quota": 5}, lambda _: Task(name="c")) == {"id": None, "name": "c"}


@pytest.mark.parametrize("stored_id", [{}, {"id": 0}])
def test_the_default_of_an_id_names_no_item(update, stored_id):
    item, stored = create_model("Item", id=(int, 0), name=str), stored_id | ANN
    assert update(list[item], [stored], lambda _: [item(name="bob")]) == [{"id": 0, "name": "bob"}]
    assert update(item, stored, lambda _: item(name="bob")) == {"id": 0, "name": "bob"}
    assert update(list[item], [stored], lambda _: [item(name="ann")]) == [{"id": 0} | ANN]
    assert update(list[item], [{"id": 0} | ANN], lambda _: [item(id=0, name="bob")]) == [ANN | {"id": 0, "name": "bob"}]


def test_the_default_id_of_a_dataclass_names_no_item(update):
    @dataclass
    class Item:
        name: str
        id: int = 0

    assert update(list[Item], [ANN], lambda _: [Item("bob")]) == [{"id": 0, "name": "bob"}]
    assert update(list[Item], [{"id": 1} | ANN], lambda _: [Item("bob", 1)]) == [ANN | {"id": 1, "name": "bob"}]


def test_items_that_share_an_id_are_told_apart_by_their_names(update):
    stored = [{"id": 0, "name": "a", "quota": 5}, {"id": 0, "name": "b", "quota": 7}]
    changed = update(list[Task], stored, lambda _: [Task(id=0, name="b"), Task(id=0, name="c")])
    assert changed == [stored[1], {"id": 0, "name": "c"}]


def test_a_dataclass_keeps_unknown_fields_unless_its_name_differs(update):
    @dataclass
    class Session:
        state: str
        login: str

    def close(sessions):
        sessions[0].state = "closed"
        return sessions

    stored = {"state": "open", "login": "ann", "admin": True}
    assert update(list[Session], [stored], close) == [stored | {"state": "closed"}]
    assert update(list[Session], [stored], lambda _: [Session("open", "bob")]) == [{"state": "open", "login": "bob"}]


def test_a_serializer_that_sorts_does_not_move_unknown_fields(update):
    def sort(users):
        return sorted(users, key=repr)

    in_order = Annotated[list[User], PlainSerializer(sort), AfterValidator(sort)]
    assert update(in_order, [ANN, CY], lambda users: [*users, User(name="bob")]) == [ANN, {"name": "bob"}, CY]


NOBODY = User(name="nobody")
FILE, BUCKET = {"kind": "file", "size": 1, "new": 1}, {"kind": "bucket", "size": 1, "new": 2}


@pytest.mark.parametrize(
    ("annotation", "items"),
    [
        (list[Codec], ["zstd", "gzip"]),
        (list[list[Codec]], [["zstd", "other"], ["lz4"]]),
        (set[Codec], ["zstd", "gzip", "lz4"]),
        (dict[Codec, int], {"zstd": 1, "lz4": 2}),
        (tuple[datetime, float], [EARLY, 1]),
        (Annotated[list[datetime], AfterValidator(sorted)], [LATE, EARLY]),
        (list[OnErrorOmit[Sink]], [BUCKET, FILE]),
        (list[OnErrorOmit[datetime]], ["never", EARLY, None]),
        (list[Annotated[User, AfterValidator(lambda _: NOBODY)]], [ANN, CY]),
        (list[Annotated[User, BeforeValidator(lambda v: {"name": v} if isinstance(v, str) else v)]], ["ann"]),
    ],
)
@pytest.mark.parametrize("keep", [lambda items: items, copy.deepcopy])
def test_what_the_function_has_not_touched_stays_as_it_is_stored(update, caplog, annotation, items, keep):
    assert json.dumps(update(annotation, items, keep)) == json.dumps(items)
    assert not caplog.text


@pytest.mark.parametrize(
    ("annotation", "items", "change", "expected"),
    [
        (list[Codec], ["zstd", "other"], lambda items: [Codec.GZIP, *items], ["gzip", "zstd", "other"]),
        (list[Codec], ["zstd", "gzip", "lz4"], lambda items: items[1:], ["gzip", "lz4"]),
        (list[Codec], ["zstd"], lambda _: [Codec.GZIP], ["gzip"]),
        (list[datetime], [EARLY, LATE], lambda items: items[::-1], [LATE, EARLY]),
        (dict[Codec, int], {"zstd": 1}, lambda items: items | {Codec.GZIP: 2}, {"zstd": 1, "gzip": 2}),
        (dict[Codec, int], {"a": 1, "b": 2}, lambda items: items | {Codec.GZIP: 3}, {"a": 1, "b": 2, "gzip": 3}),
        (list[OnErrorOmit[int]], [1, "x", 2], lambda items: [*items[1:], 3], ["x", 2, 3]),
        (list[OnErrorOmit[datetime]], ["never", EARLY, LATE], lambda items: items[1:], ["never", LATE]),
        (list[OnErrorOmit[Sink]] | None, [BUCKET, FILE], lambda _: [], [BUCKET]),
        (list[OnErrorOmit[Sink]], [BUCKET, {"kind": "file"}], list, [BUCKET, {"kind": "file", "size": 0}]),
    ],
)
def test_the_other_items_of_a_changed_list_stay(update, annotation, items, change, expected):
    assert update(annotation, items, change) == expected


def test_a_validator_can_still_bound_a_list(update):
    last_two = Annotated[list[int], AfterValidator(lambda items: items[-2:])]
    assert update(last_two, [1, 2, 3], lambda items: [*items, 4]) == [2, 3, 4]


def test_a_stored_form_that_would_undo_the_change_is_given_up_alone(update, caplog):
    class Mixed(BaseModel):
        times: Annotated[list[datetime], AfterValidator(sorted)]
        token: Annotated[str, BeforeValidator(lambda token: token or uuid.uuid4().hex)]
        made: uuid.UUID = Field(default_factory=uuid.uuid4)
        codecs: list[Codec]

    def remove_the_earlier(mixed):
        del mixed.times[0]
        return mixed

    result = update(Mixed, {"times": [LATE, EARLY], "token": None, "codecs": ["zstd"]}, remove_the_earlier)
    assert [time[:10] for time in result["times"]] == [LATE[:10]]
    assert (len(result["token"]), len(result["made"]), result["codecs"]) == (32, 36, ["zstd"])
    assert "had to guess" in caplog.text


class Channel(Sink):
    codec: Codec


CHANNELS = holding(list[OnErrorOmit[Channel]])
CHANNEL = st.fixed_dictionaries(
    {
        "kind": st.sampled_from(["file", "bucket"]),
        "size": st.integers(0, 2),
        "codec": st.sampled_from(["gzip", "other", "zstd"]),
    }
)


@given(st.lists(CHANNEL, max_size=6), st.data())
def test_an_older_model_gives_the_result_of_one_that_knows_everything(channels, data):
    stored = [channel | {"new": place} for place, channel in enumerate(channels)]
    files = [channel for channel in stored if channel["kind"] == "file"]
    places = data.draw(st.permutations(range(len(files))))[1:]

    def change(holder):
        holder.items = [holder.items[place].model_copy(update={"size": 9}) for place in places]
        return holder

    merged = merge(CHANNELS, {"items": stored}, change)["items"]
    assert [item for item in merged if item["kind"] == "file"] == [files[place] | {"size": 9} for place in places]
    assert [item for item in merged if item["kind"] != "file"] == [item for item in stored if item not in files]


def test_a_parsed_model_is_like_any_other():
    model, text = holding(User), json.dumps({"items": ANN})
    user = CustomRecord(database_id=0, name="r", text=text, version=1).parse(model).items
    assert user == User(name="ann") == pickle.loads(pickle.dumps(user))
    assert (vars(user), repr(user.model_fields_set)) == ({"name": "ann"}, "{'name'}")
    assert b"admin" not in pickle.dumps(user)
