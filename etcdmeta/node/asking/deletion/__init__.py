"""One deletion, on the node that was asked for it. `run` has its steps, and `results` what the caller gets."""
