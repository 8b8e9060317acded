"""Puts Python's clocks, threads, random numbers and syncs on the scheduler, for the rest of the process.

The code under test needs no switch for that. It must be imported afterwards, because it binds some of these names.
"""

import concurrent.futures.thread
import fcntl
import os
import queue
import random
import socket
import threading
import time
from contextlib import nullcontext
from pathlib import Path

from tests.simulation.world import threads
from tests.simulation.world.scheduler import scheduler

START_TIME = 1_798_761_585 * 10**9
"""Shortly before midnight, so that each run begins new shard groups during its faults."""
real_monotonic = time.monotonic


def install():
    _replace_clocks()
    _replace_threads()
    _replace_disks()
    os.urandom = random._urandom = random.randbytes
    socket.socket.connect = socket.socket.bind = socket.getaddrinfo = refuse_real_network


def refuse_real_network(*_, **__):
    raise AssertionError("the simulation must not use the real network")


def _replace_clocks():
    def monotonic_ns(clock=None):
        rate = scheduler.fiber.process.machine.counter_rate if clock == time.CLOCK_MONOTONIC_RAW else 1
        return int(rate * scheduler.now * 1e9)

    def time_ns():
        error = 0 if scheduler.fiber is None else scheduler.fiber.process.machine.clock.error
        return START_TIME + monotonic_ns() + error

    time.monotonic = time.perf_counter = threading._time = queue.time = lambda: scheduler.now
    time.monotonic_ns = time.clock_gettime_ns = monotonic_ns
    time.time_ns = time_ns
    time.time = lambda: time_ns() / 1e9
    time.thread_time = lambda: 0.0
    time.sleep = scheduler.wait


def _replace_threads():
    main_thread = threading.current_thread()
    threading.Thread = threads.Thread
    threading.Lock = threading._allocate_lock = threads.Lock
    threading.RLock = threads.RLock
    threading.get_ident = lambda: main_thread.ident if scheduler.fiber is None else id(scheduler.fiber)
    threading.current_thread = lambda: main_thread if scheduler.fiber is None else scheduler.fiber.thread
    queue.SimpleQueue = threads.SimpleQueue
    # All simulated processes would share this lock, and a killed one would keep it.
    concurrent.futures.thread._global_shutdown_lock = nullcontext()


def _replace_disks():
    def fsync(descriptor):
        scheduler.fiber.process.machine.disk.fsync(descriptor)

    list_folder = Path.iterdir
    Path.iterdir = lambda path: iter(sorted(list_folder(path)))
    os.fsync = fsync
    os.statvfs = lambda _: scheduler.fiber.process.machine.disk.statvfs()
    # A killed process would keep its locks, and a machine never has two processes.
    fcntl.flock = lambda *_: None
