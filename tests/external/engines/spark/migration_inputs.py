"""Writes the files of a user who comes from YARN into the current directory. Needs SPARK_HOME."""

import os
import stat
import subprocess
import zipfile
from pathlib import Path


def write(name, text):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text, encoding="utf-8")


def add_entry(archive, name, mode, text):
    entry = zipfile.ZipInfo(name)
    entry.external_attr = mode << 16
    archive.writestr(entry, text)


write("Zürich.txt", "Zürich")
write("remote.txt", "downloaded")
write("jvm.options", "-Dearly=yes")
write(
    "hadoop/core-site.xml",
    "<configuration><property><name>example.site</name><value>present</value></property></configuration>",
)
write("hadoop/etl.keytab", "")
write("conf/spark-env.sh", f"HADOOP_CONF_DIR='{Path.cwd()}/hadoop'\n")

with zipfile.ZipFile("env.zip", "w") as env:
    add_entry(env, "bin/python", stat.S_IFLNK | 0o777, "python3")
    add_entry(env, "bin/python3", stat.S_IFREG | 0o755, '#!/bin/sh\nPACKED=1 exec /usr/bin/python3 "$@"\n')
    add_entry(env, "data", stat.S_IFREG | 0o644, "packed")
subprocess.run(["tar", "-cf", "plain.tar", "remote.txt"], check=True)

source = Path(__file__).with_name("JvmFacts.java")
class_path = os.environ["SPARK_HOME"] + "/jars/*"
subprocess.run(["javac", "-proc:none", "-encoding", "UTF-8", "-cp", class_path, "-d", ".", source], check=True)
write(
    "repository/example/facts/1/facts-1.pom",
    "<project><modelVersion>4.0.0</modelVersion><groupId>example</groupId><artifactId>facts</artifactId>"
    "<version>1</version></project>",
)
with zipfile.ZipFile("repository/example/facts/1/facts-1.jar", "w") as jar:
    jar.write("JvmFacts.class")
write(
    "ivysettings.xml",
    '<ivysettings><settings defaultResolver="own"/><resolvers>'
    f'<ibiblio name="own" m2compatible="true" root="{Path.cwd().as_uri()}/repository"/></resolvers></ivysettings>',
)
