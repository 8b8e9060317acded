"""For tests in which a process returns from an image of its disk."""

import os
import shutil
import signal

from tests.rigs.waiting import wait_until


def take_image(pid, folder):
    """Copies the folder at one moment of the running process, like a snapshot. Returns a function that puts it back."""
    image = folder.with_name(f"image-of-{folder.name}")
    os.kill(pid, signal.SIGSTOP)
    os.waitpid(pid, os.WUNTRACED)
    shutil.copytree(folder, image)
    os.kill(pid, signal.SIGCONT)

    def put_back():
        shutil.rmtree(folder)
        image.rename(folder)

    return put_back


def first_answer(ask):
    """``ask`` returns None for a refusal."""
    answers = []
    wait_until(lambda: answers.append(ask()) or answers[-1] is not None, lambda: "it refuses")
    return answers[-1]
