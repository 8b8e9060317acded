"""The rules of the protocol, checked at the moment when a node acts. Each file of this folder names its rules.

A broken rule loses a point only if several further faults come at the right moments. These checks do not wait for that.
"""
