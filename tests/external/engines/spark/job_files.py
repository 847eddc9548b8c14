"""The files through which a scenario controls a job. Sent with --py-files, so drivers and executors import it."""

import time


def publish(path, text):
    temporary = path.with_suffix(".tmp")
    temporary.write_text(text)
    temporary.rename(path)


def wait_while_held(directory):
    while (directory / "hold").exists():
        time.sleep(0.1)


def to_pair(word):
    return word, 1
