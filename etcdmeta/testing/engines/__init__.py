"""The tests that the author of an `Engine` inherits. `suite` has the rules, and names the check of each."""
