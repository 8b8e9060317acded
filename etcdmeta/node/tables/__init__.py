"""A program's Arrow tables, and the streams of rows in backups. `conversion` is the entry."""
