"""The engine runs in other processes, whatever the author's test looks like, and none of them stays."""

import os
import signal
import subprocess
import sys
import threading
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

from etcdmeta.shard_server import Entry
from etcdmeta.testing.engines import launcher
from tests.engines.append_engine import AppendEngine, AppendTests
from tests.rigs.waiting import TIMEOUT, wait_until

pytestmark = pytest.mark.long


def report_of(tests, tmp_path):
    with pytest.raises(pytest.fail.Exception) as failure:
        tests.test_stored_entries_are_listed(tmp_path)
    return " ".join(str(failure.value).split())


def is_running(pid):
    try:
        return " Z " not in Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False


class Correct(AppendTests):
    pass


class WithOneFolder(AppendTests):
    def make_engine(self, folder):
        return AppendEngine(folder.parent)


class WithEqualEntries(AppendTests):
    def make_entry(self, time, series, number):
        return Entry(1, "web", b"same")


class WithText(AppendTests):
    def make_entry(self, time, series, number):
        return Entry(time, series, str(number))


class WithRows(AppendTests):
    def list_entries(self, engine, shard_id):
        return map(list, super().list_entries(engine, shard_id))


class WithExit(AppendTests):
    def list_entries(self, engine, shard_id):
        os._exit(3)


class WithLock(AppendTests):
    def __init__(self):
        self.lock = threading.Lock()


def make_local_class():
    class Local(AppendTests):
        pass

    return Local


@pytest.mark.parametrize(
    ("tests_class", "words"),
    [
        (WithOneFolder, "Pass it the argument of make_engine()"),
        (WithEqualEntries, "It must use all three arguments"),
        (WithText, "make_entry() has returned an invalid entry: its data must be bytes"),
        (WithRows, "list_entries() has returned an invalid entry: it must be an Entry"),
        (WithExit, "ended in list_entries(), with the exit code 3"),
        (WithLock, "cannot pickle '_thread.lock'"),
        (make_local_class(), "Define it outside of functions"),
    ],
)
def test_a_mistake_in_the_authors_test_is_explained(tests_class, words, tmp_path):
    assert words in report_of(tests_class(), tmp_path)


class WithSettings(AppendTests):
    def list_entries(self, engine, shard_id):
        print("printed", end="")
        raise LookupError(f"{self.setting} {os.environ['ENGINE_SETTING']} {Path.cwd().name}")


def test_the_process_has_the_settings_of_the_test_and_shows_its_traceback(tmp_path, monkeypatch):
    Correct().test_stored_entries_are_listed(tmp_path)  # The launcher has started with other settings.
    tests = WithSettings()
    tests.setting = "first"
    monkeypatch.setenv("ENGINE_SETTING", "second")
    monkeypatch.chdir(tmp_path)
    report = report_of(tests, tmp_path)
    assert f"LookupError: first second {tmp_path.name}" in report
    assert f'File "{__file__}"' in report


class Hanging(AppendTests):
    def list_entries(self, engine, shard_id):
        helper = subprocess.Popen(["sleep", "600"])
        (engine.folder / "pids.new").write_text(f"{os.getppid()} {os.getpid()} {helper.pid}")
        (engine.folder / "pids.new").rename(engine.folder / "pids")
        helper.wait()


def test_a_hang_fails_one_test_and_leaves_no_process(tmp_path, monkeypatch):
    def is_ready_before_hang(connection, seconds):
        wait_until(lambda: poll(connection, 0.01) or pids.exists())
        return not pids.exists()

    pids, poll = tmp_path / "shards" / "pids", Connection.poll
    with monkeypatch.context() as patch:
        patch.setattr(Connection, "poll", is_ready_before_hang)
        assert "list_entries() has not returned within 60 s" in report_of(Hanging(), tmp_path)
    _launcher, *children = pids.read_text().split()
    wait_until(lambda: not any(map(is_running, children)))
    Correct().test_stored_entries_are_listed(tmp_path)


def test_an_import_that_hangs_in_the_other_process_fails(tmp_path, monkeypatch):
    text = f"""if True:
        import signal, sys
        from {__name__} import Correct
        if "hanging_import" in sys.argv: signal.pause()
        class Tests(Correct): pass"""
    (tmp_path / "hanging_import.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(launcher, "CALL_SECONDS", 0.1)
    report = report_of(import_module("hanging_import").Tests(), tmp_path)
    assert "has not answered within 0.1 s" in report
    assert str(tmp_path / "hanging_import.py") in report


def start_pytest(folder, *arguments):
    command = [sys.executable, "-P", "-m", "pytest", "-q", "-k", "are_listed", f"--basetemp={folder}/tmp", *arguments]
    environ = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.Popen(command, cwd=folder, env=environ, stdout=subprocess.PIPE, text=True)


def test_a_killed_pytest_leaves_no_process(tmp_path):
    (tmp_path / "test_it.py").write_text(f"from {__name__} import Hanging\nclass TestIt(Hanging): pass")
    with start_pytest(tmp_path) as run:
        try:
            wait_until(lambda: list(tmp_path.glob("tmp/*/shards/pids")))
        finally:
            run.send_signal(signal.SIGKILL)
    pids = next(tmp_path.glob("tmp/*/shards/pids")).read_text().split()
    wait_until(lambda: not any(map(is_running, pids)))


@pytest.mark.soak
def test_files_that_cannot_be_imported_by_name_work_and_a_failed_import_is_shown(tmp_path):
    for folder, first_line in {
        "a-b": "",
        "relative": "from . import helper",
        "c d": "import socket; socket.setdefaulttimeout(0.001)",
        "e": "import sys; assert 'pytest' in sys.modules, 'only in pytest'",
    }.items():
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "helper.py").touch()
        text = f"{first_line}\nfrom {__name__} import Correct\nclass TestIt(Correct): pass"
        (tmp_path / folder / "test_it.py").write_text(text)
    (tmp_path / "test_print.py").write_text(f"from {__name__} import WithSettings\nclass TestIt(WithSettings): pass")
    with start_pytest(tmp_path, "--import-mode=importlib") as run:
        output, _ = run.communicate(timeout=4 * TIMEOUT)
    assert "2 failed, 3 passed" in output
    assert "AssertionError: only in pytest" in output
    assert "\nprinted\n" in output
