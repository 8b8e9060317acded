"""The program of duckdb.md, with a job that a test steers through files in the working directory.

``now`` has the time of the runs. The node that removes ``pause`` stops itself between its query and its write.
"""

import signal
from dataclasses import replace
from pathlib import Path

from etcdmeta.node import DatabaseNode, Job
from tests.docs.pages import DUCKDB_PAGE, load_program

PROGRAM = load_program(DUCKDB_PAGE)
write_columns = DatabaseNode.write_columns


def write_after_pause(*arguments, **options):
    if Path("pause").exists():
        Path("pause").unlink()
        print("pausing", flush=True)
        signal.raise_signal(signal.SIGSTOP)
    write_columns(*arguments, **options)


def keep_means(run):
    now, errors = int(Path("now").read_text()), ()
    try:
        PROGRAM["keep_means"](replace(run, now=now))
    except ExceptionGroup as group:
        errors = group.exceptions
    print(f"ran at {now}: {[type(error).__name__ for error in errors]}", flush=True)


if __name__ == "__main__":
    DatabaseNode.write_columns = write_after_pause
    PROGRAM["main"](PROGRAM["MyStorage"], check_write=PROGRAM["check_types"], jobs=[Job("means", 1, keep_means)])
