"""Selection of the masters, the CA and the token."""

import pytest

from tepui import ConfigError
from tepui._config import resolve


def token(name):
    return f"tepui1.{name * 64}.{name * 12}.{name * 64}"


def ca(name):
    return f"-----BEGIN {name}"


@pytest.fixture
def path(tmp_path):
    """The default client file, with the current context `a`, `b`, and two contexts for one cluster."""
    text = 'current = "a"\n'
    for name, master in [("a", "a:1"), ("b", "b:1"), ("c", "c:1"), ("d", "c:1")]:
        text += f'[contexts.{name}]\nmasters = ["{master}"]\nca_cert = "{ca(name)}"\ntoken = "{token(name)}"\n'
    path = tmp_path / ".config/tepui/client.toml"
    path.parent.mkdir(parents=True)
    path.write_text(text)
    return path


@pytest.fixture
def select(path, tmp_path):
    """Describes a selection as "masters, owner of the token, owner of the CA"."""

    def select(variables=None, **arguments):
        config = resolve({"HOME": str(tmp_path), **(variables or {})}, **arguments)
        return f"{','.join(config.masters)} {(config.token or '-')[-1]} {(config.ca_cert or '-')[-1]}"

    return select


def test_the_default_file_applies_only_to_the_masters_that_it_lists(select, path):
    assert select() == "a:1 a a"
    assert select(masters="b:1,b:2") == "b:1,b:2 b b"
    assert select(masters=["https://b:1/"]) == "b:1 b b"
    assert select({"TEPUI_MASTERS": " x:1, [::1]:2,"}) == "x:1,[::1]:2 - -"
    assert select(masters="a:1", context="none") == "a:1 - -"
    with pytest.raises(ConfigError, match="choose one"):
        select(masters="c:1")
    with pytest.raises(ConfigError, match="no context lists this https address"):
        select(masters="https://x:1")

    path.write_text("[")
    assert select(masters="x:1") == "x:1 - -"
    with pytest.raises(ConfigError, match="invalid client file"):
        select()


def test_arguments_override_variables_and_a_token_never_gets_the_ca_of_another_context(select, path):
    assert select({"TEPUI_TOKEN": token("b")}) == "a:1 b -"
    assert select({"TEPUI_TOKEN": token("b"), "TEPUI_MASTERS": "x:1"}, context="a") == "a:1 a a"
    assert select({"TEPUI_CONTEXT": "b"}, masters="x:1") == "x:1 b b"
    assert select({"TEPUI_CA_CERT": ca("b")}, masters="a:1") == "a:1 - b"
    assert select({"TEPUI_CLIENT_FILE": str(path)}, token=token("b"), ca_cert=ca("c")) == "a:1 b c"
    with pytest.raises(ConfigError, match="no context 'z'"):
        select(context="z")
    with pytest.raises(ConfigError, match="either"):
        select(context="a", token=token("b"))


def test_a_task_reads_only_a_file_that_it_names(select, path):
    task = {"TEPUI_CONTAINER_ID": "1"}
    assert select(task, masters="a:1") == "a:1 - -"
    assert select(task | {"TEPUI_CLIENT_FILE": str(path)}) == "a:1 a a"
    with pytest.raises(ConfigError, match="no default client file"):
        select(task, context="a")


def test_the_file_survives_a_windows_editor_and_utf16_is_named(select, path):
    text = path.read_text()
    path.write_bytes(text.replace("\n", " \r\n").encode("utf-8-sig"))
    assert select() == "a:1 a a"

    for encoding in ("utf-16", "utf-16-le"):
        path.write_bytes(text.encode(encoding))
        with pytest.raises(ConfigError, match="save it as UTF-8"):
            select()


@pytest.mark.parametrize(
    ("masters", "expected"),
    [
        ("zk://zk1:2181,zk2:2181/mesos", "ZooKeeper"),
        ("a:1,http://ana:hunter2@b:1", "entry 2"),
        ("a:1 b:1", "entry 1"),
        ("a:65536", "entry 1"),
        ("a:1/path", "entry 1"),
        (" , ", "empty"),
    ],
)
def test_malformed_masters_are_refused(select, masters, expected):
    with pytest.raises(ConfigError, match=expected) as raised:
        select(masters=masters)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (token("a"), "tepui context add"),
        (f"[contexts.a]\ntoken = {token('a')}", "line 2"),
        (f"[contexts.a]\nmasters = '{token('a')}'", "a list of"),
        (f"token = '{token('a')}'", "at 'token'"),
        (f"current = 'a'\n[contexts.a]\nmasters = ['a:1']\nca_cert = ''\ntoken = '{token('a')}x'", "whole output"),
    ],
    ids=range(5),
)
def test_errors_hide_the_token(select, path, text, expected):
    assert "a" * 64 not in repr(resolve({}, client_file=path))
    path.write_text(text)
    with pytest.raises(ConfigError, match=expected) as raised:
        select()
    assert "a" * 64 not in str(raised.value)
