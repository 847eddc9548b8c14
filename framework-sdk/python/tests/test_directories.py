"""Directories: as an upload, and as a set of job files."""

import hashlib
import io

import pytest

import tepui
from tepui import _directory

# The tests of the Rust SDK expect the same.
SHA256 = "dbfc268185485676fec4bd0a06c1dd2c45e679bcded624dc85043334f6b7841c"
MIGRATION = "name = 'set-migrate'\nkind = 'batch'\nfetch = ['./sql']\ncommand = 'sh sql/up'\n"
SERVICE = "name = 'set-api'\nkind = 'service'\nafter = ['set-migrate']\ncommand = 'exec sleep 1000'\n"


def test_an_archive_has_the_bytes_of_the_commands(tmp_path):
    (tmp_path / "lib/__pycache__").mkdir(parents=True)
    (tmp_path / "lib" / ("é" * 60)).write_text("long")
    (tmp_path / "run").write_text("true")
    (tmp_path / "run").chmod(0o700)
    (tmp_path / "lib/link").symlink_to("../run")

    archive = io.BytesIO()
    _directory.pack(tmp_path, "app", archive)
    assert hashlib.sha256(archive.getvalue()).hexdigest() == SHA256


def test_an_oversized_file_is_refused_before_it_is_read(client, tmp_path):
    (tmp_path / "migrate.toml").write_text(MIGRATION)
    with (tmp_path / "sql").open("wb") as sparse:
        sparse.truncate(1 << 40)
    with pytest.raises(tepui.Invalid, match="--artifact-max-size"):
        client.directory(tmp_path).run()


def test_only_changes_run_and_an_update_waits_for_its_migration(client, tmp_path):
    (tmp_path / "sql").mkdir()
    (tmp_path / "sql/up").write_text("true")
    (tmp_path / "api.toml").write_text(SERVICE)
    (tmp_path / "migrate.toml").write_text(MIGRATION)
    directory = client.directory(tmp_path)

    assert directory.validate() == []
    assert [(step.name, step.action) for step in directory.run()] == [("set-migrate", "create"), ("set-api", "create")]
    assert client.job("set-migrate").wait(60).succeeded
    assert [step.action for step in directory.run()] == ["unchanged", "unchanged"]

    (tmp_path / "sql/up").write_text("false")
    (tmp_path / "api.toml").write_text(SERVICE.replace("1000", "2000"))
    with pytest.raises(tepui.Conflict, match="not applied"):
        directory.run(60)
    assert [step.changes for step in directory.plan()] == [[], ["command"]]

    (tmp_path / "sql/up").write_text("true")
    assert [step.submitted for step in directory.run(60)] == [True, True]
    client.job("set-api").stop(purge=True)
