"""Writes an image layer with the running interpreter, and with only the modules that a stream's worker needs."""

import importlib
import os
import re
import subprocess
import sys
import tarfile

MODULES = ["__future__", "ast", "datetime", "decimal", "encodings.ascii", "faulthandler", "json", "traceback", "typing"]

for name in MODULES:
    importlib.import_module(name)

interpreter = os.path.realpath(sys.executable)
files = {vars(module).get("__file__") for name, module in sys.modules.items() if name != "__main__"} - {None}
binaries = [interpreter, *(path for path in files if path.endswith(".so"))]
libraries = re.findall(r"(/\S+) \(", subprocess.check_output(["ldd", *binaries], text=True))

with tarfile.open(sys.argv[1], "w", dereference=True) as layer:
    for path in sorted({os.path.normpath(path) for path in [interpreter, *files, *libraries]}):
        layer.add(path)

    link = tarfile.TarInfo("bin/python3")
    link.type = tarfile.SYMTYPE
    link.linkname = interpreter
    layer.addfile(link)
