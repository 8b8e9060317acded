"""The reference node of today or of release 0.5.0, with a job that prints a line for each run."""

from etcdmeta.node import Job
from etcdmeta.reference import main

JOB_PROGRAM = ("-P", __file__)
"""Python's arguments, for any version."""

if __name__ == "__main__":
    main(jobs=[Job("means", 0.1, lambda run: print("the job runs", flush=True))])
