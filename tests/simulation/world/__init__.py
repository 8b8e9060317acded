"""Simulated time, threads, networks, disks and etcd. Nothing here knows the campaign."""
