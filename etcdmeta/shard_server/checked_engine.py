"""`CheckedEngine`: calls an engine, checks its results, and tells the gate of lost and damaged shards."""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain

from etcdmeta.callbacks import refuse_awaitable, run_callback
from etcdmeta.errors import InvalidInput, InvalidQuery, ShardDamaged, ShardUnavailable
from etcdmeta.model.size_record import to_size
from etcdmeta.replication.gate import Gate, find_checks
from etcdmeta.replication.gate_checks import GateChecks
from etcdmeta.replication.markers import MarkerFolder
from etcdmeta.shard_server.engine import Engine, Entry

log = logging.getLogger("etcdmeta.node")

MAX_PART_BYTES = 100_000_000
"""Both nodes have a part in memory. The largest entry fits, even as text with escapes."""
_SEE_API = "correct the engine; `etcdmeta help api Engine` has the rules"


class Export:
    """The parts of a shard, for one receiver. Its methods need the shard's turn.

    Its reader sets ``is_abandoned`` at the end, because it may get no turn to close it, as while the engine hangs.
    """

    def __init__(self, shard_id: int, parts: Generator[bytes, None, None]) -> None:
        self.shard_id = shard_id
        self.is_abandoned = False
        self._parts = parts
        self._is_closed = False

    def read_part(self) -> bytes | None:
        """Returns None at the end."""
        if self._is_closed:  # The generator would seem to be at its end.
            raise ShardUnavailable(f"shard {self.shard_id} was removed during its export")
        return next(self._parts, None)

    def close(self) -> None:
        self._is_closed = True
        self._parts.close()


class CheckedEngine:
    """Has the rules for one node's use of its engine. The methods block, and raise the errors of the engine.

    Those that change a shard need its turn. ``get_gate`` is not called before the node has a gate.
    """

    def __init__(self, engine: Engine, get_gate: Callable[[], Gate]) -> None:
        self._engine = engine
        self._get_gate = get_gate
        self._unreadable = MarkerFolder(engine.folder / "gate.unreadable")
        """The shards for which the engine has raised `ShardDamaged`, until their salvage has succeeded."""
        self._unsaved_unreadable: set[int] = set()
        self._exports: set[Export] = set()
        """Those that are open. Otherwise the garbage collector would run the engine's code, in any thread."""
        self._changed: dict[int, bool] = {}

    @property
    def _checks(self) -> GateChecks:
        checks = find_checks(self._get_gate())
        assert checks is not None
        return checks

    def require_disk(self) -> None:
        self._checks.disk.require_disk()

    # --- Which shards there are. These methods also implement `SizedShards`.

    def exists(self, shard_id: int) -> bool:
        try:
            with self._reporting_damage(shard_id):
                size = self.measure(shard_id)
        except ShardDamaged:
            return True  # Otherwise `create` would replace the damaged files.
        if size is not None and to_size(size) is None:
            shown = size if isinstance(size, int) else f"an object of the type {type(size).__name__}"
            raise ShardUnavailable(f"size() has returned {shown}, and not a number of bytes or None", remedy=_SEE_API)
        return size is not None

    def measure(self, shard_id: int) -> object:
        return run_callback("size", self._engine.size, shard_id)

    def is_size_settled(self, shard_id: int) -> object:
        return run_callback("is_size_settled", self._engine.is_size_settled, shard_id)

    def list_ids(self) -> set[int]:
        return set(map(int, refuse_awaitable("shards", self._engine.shards())))

    def take_changed(self) -> dict[int, bool]:
        return dict(self._changed.popitem() for _ in range(len(self._changed)))

    # --- Storing

    def create_if_missing(self, shard_id: int) -> None:
        """Creates a missing shard, after the gate has checked whether its files were lost. Nothing else creates one."""
        if self.exists(shard_id):
            return
        self._checks.check(shard_id)
        with self._changing(shard_id):
            run_callback("create", self._engine.create, shard_id)
        if not self.exists(shard_id):
            raise ShardUnavailable("size() returns None after create()", remedy=_SEE_API)
        self._checks.record(shard_id)

    def store(self, shard_id: int, writes: Sequence[Sequence[Entry]]) -> None:
        self.close_abandoned_exports(shard_id)
        self.create_if_missing(shard_id)
        with self._changing(shard_id):
            run_callback("store", self._engine.store, shard_id, tuple(chain.from_iterable(writes)))

    def merge(self, shard_id: int, part: bytes) -> None:
        self.create_if_missing(shard_id)
        with self._changing(shard_id):
            run_callback("merge", self._engine.merge, shard_id, part)

    # --- Reading. The gate fails the request if a shard that does not exist has had data.

    def answer(self, shard_id: int, start: int, end: int, request: bytes) -> list[bytes] | InvalidQuery:
        """Returns a list with the engine's answer, or an empty one if the shard does not exist.

        It returns a refusal instead of raising it, because a raised one would count as a fault of the node.
        """
        if not self.exists(shard_id):
            return []
        try:
            with self._reporting_damage(shard_id):
                answer = run_callback("answer", self._engine.answer, shard_id, start, end, request)
        except InvalidInput as error:
            return InvalidQuery(error.message, value=error.value, rule=error.rule, remedy=error.remedy)
        return [_require_bytes("answer", answer)]

    def open_export(self, shard_id: int) -> Export:
        """Prepares an export. It does not call the engine yet, and so needs no turn."""
        export = Export(shard_id, self._read_parts(shard_id))
        self._exports.add(export)
        return export

    def close_abandoned_exports(self, shard_id: int) -> None:
        self._close_exports(lambda export: export.shard_id == shard_id and export.is_abandoned)

    def close_all_exports(self) -> None:
        """Closes the exports at the shutdown. No other call may be running."""
        self._close_exports(lambda _: True)

    def _close_exports(self, is_chosen: Callable[[Export], bool]) -> None:
        for export in filter(is_chosen, self._exports.copy()):
            self._exports.remove(export)
            try:
                export.close()
            except Exception:  # The export is over, and the call that has its turn now is not at fault.
                log.exception("the engine has failed to end an export of shard %d", export.shard_id)

    def _read_parts(self, shard_id: int) -> Generator[bytes, None, None]:
        if not self.exists(shard_id):
            return
        with self._reporting_damage(shard_id):
            parts = iter(refuse_awaitable("export", self._engine.export(shard_id)))
            try:
                for part in parts:
                    yield check_part(part)
            finally:
                if isinstance(parts, Generator):
                    parts.close()

    # --- Removing. The gate must keep all requests away from the shard.

    def salvage(self, shard_id: int) -> None:
        """Leaves a shard that takes writes, and has all that could be kept.

        Lost files and an older image need no salvage. One that moves the files aside would empty an intact last copy.
        """
        self._close_exports(lambda export: export.shard_id == shard_id)
        self.create_if_missing(shard_id)
        if shard_id in self._unsaved_unreadable or self._unreadable.has(shard_id):
            with self._changing(shard_id):
                run_callback("salvage", self._engine.salvage, shard_id)
            self.create_if_missing(shard_id)  # Only a shard that is listed gets dropped, with the files beside it.
            self._forget_damage(shard_id)

    def drop(self, shard_id: int) -> None:
        self._close_exports(lambda export: export.shard_id == shard_id)
        with self._changing(shard_id):
            run_callback("drop", self._engine.drop, shard_id)
        self._changed[shard_id] = False
        self._forget_damage(shard_id)

    # --- Changes and damage

    @contextmanager
    def _changing(self, shard_id: int) -> Iterator[None]:
        try:
            with self._reporting_damage(shard_id):
                yield
        finally:
            self._changed[shard_id] = True

    @contextmanager
    def _reporting_damage(self, shard_id: int) -> Iterator[None]:
        try:
            yield
        except ShardDamaged as damage:
            self.require_disk()  # The files may be intact on a disk that went away during the call.
            self._note_unreadable(shard_id)
            self._get_gate().report_damage(shard_id, damage.message)
            raise

    def _note_unreadable(self, shard_id: int) -> None:
        try:
            if not self._unreadable.has(shard_id):
                self._unreadable.add(shard_id)
        except OSError as error:
            # After a restart, the engine finds the damage again when the shard is used.
            self._unsaved_unreadable.add(shard_id)
            log.warning("cannot record that shard %d needs a salvage: %s", shard_id, error.strerror)

    def _forget_damage(self, shard_id: int) -> None:
        self.require_disk()
        self._unreadable.remove(shard_id)
        self._unsaved_unreadable.discard(shard_id)


def check_part(part: object) -> bytes:
    checked = _require_bytes("export", part)  # A None would look like the end, and make half a copy count.
    if len(checked) > MAX_PART_BYTES:
        raise ShardUnavailable(
            f"export() has yielded a part of {len(checked):,} bytes",
            value=len(checked),
            rule=f"a part has at most {MAX_PART_BYTES:,}",
            remedy="let it yield parts of about 1 MB",
        )
    return checked


def _require_bytes(method: str, result: object) -> bytes:
    if not isinstance(result, bytes):
        kind = type(result).__name__
        raise ShardUnavailable(f"a result of {method}() has the type {kind}, and not bytes", remedy=_SEE_API)
    return result
