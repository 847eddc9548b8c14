"""The guides' examples, with the package installed as users install it."""

import re
import shutil
import subprocess
import sys
from email import message_from_string
from pathlib import Path

import pytest
from cluster import clean_environment, until

import tepui

PACKAGE = Path(__file__).parents[1]
ROOT = PACKAGE.parents[1]
GUIDES = ("README", "jobs", "streams", "frameworks")


def read_guide(name):
    """Returns a guide's program, its output, and the files that its blocks name in their first line."""
    program = output = ""
    files = {}
    page = (ROOT / f"docs/python/{name}.md").read_text()
    for language, block in re.findall(r"^```(\w+)\n(.*?)^```", page, re.MULTILINE | re.DOTALL):
        if file := re.match(r"# (\w+\.\w+)\n", block):
            files[file[1]] = block[file.end() :]
        elif language == "python":
            program += block
        else:
            output += block
    return program, output, files


def run(*command, **options):
    result = subprocess.run(
        list(map(str, command)), capture_output=True, text=True, timeout=120, check=False, **options
    )
    assert result.returncode == 0, result.stderr


def pip(command, *arguments):
    run(sys.executable, "-m", "pip", command, "--no-index", "--no-deps", "--no-build-isolation", *arguments)


def build_wheel(directory):
    pip("wheel", "--wheel-dir", directory, PACKAGE)
    return next(directory.glob("*.whl"))


def commit_to_git(directory):
    """The checkout may have changes that are not committed, or be no repository."""
    shutil.copytree(PACKAGE, directory / "framework-sdk/python")
    shutil.copy(ROOT / ".gitignore", directory)
    for command in ("init", "add .", "-c user.name=a -c user.email=a@example.com commit -m package"):
        run("git", *command.split(), cwd=directory)
    return f"git+{directory.as_uri()}#subdirectory=framework-sdk/python"


def remove_driver(client, name):
    """Returns whether it is gone. Its tasks must have ended first."""
    try:
        client.request("POST", "/tepui/v1/operator", json={"type": "REMOVE_DRIVER", "remove_driver": {"name": name}})
    except tepui.Conflict:
        return False
    return True


def test_the_guide_shows_the_example_as_it_is():
    assert read_guide("frameworks")[2]["steps.py"] == (ROOT / "examples/python/steps.py").read_text()


def test_the_guide_leaves_the_wal_to_the_agents():
    assert "wal =" not in read_guide("streams")[2]["doors.toml"]


@pytest.mark.parametrize("package", [build_wheel, commit_to_git])
def test_the_installed_package_runs_the_guides_through_a_leader_kill(cluster, client, package, tmp_path_factory):
    site = tmp_path_factory.mktemp("site")
    pip("install", "--target", site, package(tmp_path_factory.mktemp("source")))
    assert (site / "tepui/py.typed").exists()
    metadata = message_from_string(next(site.glob("tepui-*.dist-info/METADATA")).read_text())
    assert [line[:5] for line in metadata.get_all("Requires-Dist") if "extra" not in line] == ["httpx"]

    directory = tmp_path_factory.mktemp("guides")
    environment = clean_environment() | cluster.env | {"PYTHONPATH": str(site)}
    processes = {}
    try:
        for name in GUIDES:
            program, _, files = read_guide(name)
            check = f"import tepui; assert tepui.__file__.startswith({str(site)!r})\n"
            for file, text in {**files, f"{name}_guide.py": check + program}.items():
                (directory / file).write_text(text)
            command = [sys.executable, "-u", f"{name}_guide.py"]
            processes[name] = subprocess.Popen(
                command, cwd=directory, env=environment, stdout=subprocess.PIPE, text=True
            )

        first_line = processes["jobs"].stdout.readline()
        with cluster.leader_killed():
            statuses = {name: process.wait(120) for name, process in processes.items()}
    finally:
        for process in processes.values():
            process.kill()

    outputs = {name: process.stdout.read() for name, process in processes.items()}
    outputs["jobs"] = first_line + outputs["jobs"]
    assert statuses == dict.fromkeys(GUIDES, 0)
    for name in GUIDES:
        assert outputs[name].split() == read_guide(name)[1].split()

    # The next installation must not find this work done.
    for name in ("numbers", "doors", "steps"):
        until(lambda name=name: remove_driver(client, name), f"the removal of {name}")
