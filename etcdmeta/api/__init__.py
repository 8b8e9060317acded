"""What the library offers to programs, and its reference (``etcdmeta help api``)."""
