"""The number of this release, and of the one from which a running cluster can be upgraded to it."""

__version__ = "0.8.0"
PREVIOUS_RELEASE = "0.7.0"
