"""Backups: files with every persistent record of a cluster as of one etcd revision. They restore it completely.

`file` has the format, `create` reads the records from etcd and writes the file, `restore` writes them to etcd again.
`recover` restores the newest of the states that agents and files hold (`sources`) in place of what etcd has (`target`).
"""
