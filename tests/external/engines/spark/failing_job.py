"""Waits for the file `fail` in its directory, and then raises an exception while one of its threads still runs."""

import os
import sys
import threading
import time

threading.Thread(target=threading.Event().wait).start()
sys.excepthook = lambda *error: print("own hook") or sys.__excepthook__(*error)

open(f"{sys.argv[1]}/started", "w").close()
while not os.path.exists(f"{sys.argv[1]}/fail"):
    time.sleep(0.05)
raise ValueError("bad input at ftp://etl:hunter2@host \x1b[2J")
