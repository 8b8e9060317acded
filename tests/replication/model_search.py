"""The breadth-first search of the models. A step is a tuple of words and nodes, such as ``("export", 0, "to", 1)``."""

from collections import deque
from functools import cache


def search(first_states, steps, is_wrong):
    """The shortest steps to a wrong state, empty if there are none; and all states that were reached."""
    seen = dict.fromkeys(first_states)
    assert not any(map(is_wrong, seen)), "an empty list of steps would look like a success"
    queue = deque(seen)
    while queue:
        state = queue.popleft()
        if is_wrong(state):
            return trace_back(state, seen), seen
        for step, following in steps(state):
            if following not in seen:
                seen[following] = describe(step), state
                queue.append(following)
    return [], seen


def trace_back(state, seen):
    trace = []
    while seen[state]:
        step, state = seen[state]
        trace.insert(0, step)
    return trace


@cache  # Millions of states share a few texts.
def describe(step):
    return " ".join(map(str, step))


def show(title, trace, states=()):
    """Prints the result of a search, and returns whether it has found a wrong state."""
    print(f"{title}:", ", ".join(trace) or f"holds in {len(states)} states", flush=True)
    return bool(trace)
