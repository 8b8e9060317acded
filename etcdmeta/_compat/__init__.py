"""Keeps programs of earlier releases working. Each use of an old name gives a `DeprecationWarning` with its successor.

- `tables` lists the old names.
- `finder` adds them to a module when it is imported, as the objects of `aliases`. So no other package mentions them.
- The other modules implement what is more than a second name. They are imported at its first use.
"""
