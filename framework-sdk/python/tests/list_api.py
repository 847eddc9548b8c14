"""Prints the public items of the packages in a directory, in the format of `tests/system/it/compat/interface.rs`.

It parses the source, so it needs none of the packages' dependencies. Public are the names in a package's `__all__`,
their members without a leading underscore, and their special methods.
"""

import ast
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

# Snakemake looks these up by name, and makes flags of the settings.
PLUGIN_NAMES = {"snakemake_executor_plugin_tepui": ["Executor", "ExecutorSettings"]}

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Definition:
    file: Path
    node: ast.stmt


def find_definition(file: Path, name: str) -> Definition | None:
    """Looks up a name of a module, through relative imports."""
    for node in ast.parse(file.read_bytes()).body:
        if get_defined_name(node) == name:
            return Definition(file, node)

        if isinstance(node, ast.ImportFrom) and node.level > 0:
            module = file.parents[node.level - 1].joinpath(*(node.module or "").split("."))
            source = module / "__init__.py" if module.is_dir() else module.with_suffix(".py")
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    return find_definition(source, alias.name)
    return None


def get_defined_name(node: ast.stmt) -> str | None:
    match node:
        case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
            return name
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return name
    return None


def is_public(name: str) -> bool:
    return not name.startswith("_") or (name.endswith("__") and name != "__post_init__")


def list_decorators(node: Function | ast.ClassDef) -> set[str]:
    return {ast.unparse(decorator).partition("(")[0].rpartition(".")[2] for decorator in node.decorator_list}


def has_option(call: ast.expr | None, name: str) -> bool:
    return isinstance(call, ast.Call) and f"{name}=True" in map(ast.unparse, call.keywords)


def split_union(annotation: ast.expr | None) -> list[str]:
    """Returns the alternatives of a type one by one, so that a release may add more."""
    match annotation:
        case None:
            return []
        case ast.BinOp(left=left, op=ast.BitOr(), right=right):
            return split_union(left) + split_union(right)
        case ast.Subscript(value=ast.Name(id="Literal"), slice=ast.Tuple(elts=choices)):
            return [f"Literal[{ast.unparse(choice)}]" for choice in choices]
    return [ast.unparse(annotation)]


def list_parameter(path: str, name: str, annotation: ast.expr | None, default: ast.expr | None) -> Iterator[str]:
    for kind in split_union(annotation):
        yield f"{path}({name}: {kind})"

    if default is None:
        yield f"{path} ! requires {name}"
    elif isinstance(default, ast.Constant):
        yield f"{path}({name}={default.value!r})"


def list_function(path: str, node: Function) -> Iterator[str]:
    decorators = list_decorators(node)
    result = ast.unparse(node.returns) if node.returns else "Any"
    if decorators & {"property", "cached_property"}:
        yield f"{path}: {result}"
        return

    yield f"{path}() -> {'async ' if isinstance(node, ast.AsyncFunctionDef) else ''}{result}"
    if decorators & {"classmethod", "staticmethod"}:
        yield f"{path} needs no instance"

    arguments = node.args
    if arguments.vararg:
        yield f"{path}(*)"
    if arguments.kwarg:
        yield f"{path}(**)"

    positional = [it for it in arguments.posonlyargs + arguments.args if it.arg not in ("self", "cls")]
    for position, argument in enumerate(positional):
        yield f"{path}({argument.arg} at {position})"

    defaults = [*[None] * (len(positional) - len(arguments.defaults)), *arguments.defaults, *arguments.kw_defaults]
    for argument, default in zip(positional + arguments.kwonlyargs, defaults, strict=True):
        if argument not in arguments.posonlyargs:
            yield f"{path}({argument.arg} by name)"
        yield from list_parameter(path, argument.arg, argument.annotation, default)


def list_dataclass_constructor(path: str, node: ast.ClassDef) -> Iterator[str]:
    yield path

    if any(has_option(decorator, "frozen") for decorator in node.decorator_list):
        yield f"{path} is frozen"

    is_positional = not any(has_option(decorator, "kw_only") for decorator in node.decorator_list)
    for position, member in enumerate(it for it in node.body if isinstance(it, ast.AnnAssign)):
        if ast.unparse(member.annotation) == "KW_ONLY":
            is_positional = False
            continue

        default = member.value
        if isinstance(default, ast.Call) and ast.unparse(default.func) == "field":
            default = next((it.value for it in default.keywords if it.arg in ("default", "default_factory")), None)

        name = ast.unparse(member.target)
        yield f"{path}({name} by name)"
        if is_positional and not has_option(member.value, "kw_only"):
            yield f"{path}({name} at {position})"
        yield from list_parameter(path, name, member.annotation, default)


def is_internal_constructor(file: Path, node: ast.stmt) -> bool:
    """Only the package can call a constructor that takes a class of a private module."""
    if not isinstance(node, ast.FunctionDef) or node.name != "__init__":
        return False

    types = [find_definition(file, ast.unparse(it.annotation)) for it in node.args.args if it.annotation]
    return any(it and isinstance(it.node, ast.ClassDef) and not is_public(it.file.stem) for it in types)


def list_class(path: str, file: Path, node: ast.ClassDef, overridden: frozenset[str]) -> Iterator[str]:
    members = [(name, member) for member in node.body if (name := get_defined_name(member))]
    for name, member in members:
        if is_public(name) and name not in overridden and not is_internal_constructor(file, member):
            yield from list_item(f"{path}.{name}", Definition(file, member))
    if "dataclass" in list_decorators(node):
        yield from list_dataclass_constructor(f"{path}.__init__", node)

    for inner in ast.walk(node):
        match inner:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()) if is_public(name):
                yield f"{path}.{name}"

    for base in map(ast.unparse, node.bases):
        if is_public(base):
            yield f"{path} extends {base}"
        parent = find_definition(file, base)
        if parent and isinstance(parent.node, ast.ClassDef):
            yield from list_class(path, parent.file, parent.node, overridden | {name for name, _ in members})


def list_item(path: str, definition: Definition) -> Iterator[str]:
    yield path
    match definition.node:
        case ast.ClassDef() as node:
            # Even an implicit constructor must not gain a required argument.
            yield f"{path}.__init__"
            yield from list_class(path, definition.file, node, frozenset())
        case ast.FunctionDef() | ast.AsyncFunctionDef() as function:
            yield from list_function(path, function)
        case ast.AnnAssign(annotation=annotation):
            yield f"{path}: {ast.unparse(annotation)}"
        case ast.Assign(value=ast.BinOp(op=ast.BitOr()) as union):
            yield from (f"{path} includes {kind}" for kind in split_union(union))


def list_packages(root: Path) -> Iterator[str]:
    for file in root.rglob("__init__.py"):
        package = ".".join(file.parent.relative_to(root).parts)
        yield from (f"module {package}.{it.stem}" for it in file.parent.glob("[!_]*.py"))

        match find_definition(file, "__all__"):
            case Definition(node=ast.Assign(value=value)):
                names = ast.literal_eval(value)
            case _:
                names = PLUGIN_NAMES.get(package, [])

        for name in names:
            definition = find_definition(file, name)
            if definition is None:
                sys.exit(f"{file} exports {name}, but neither defines it nor imports it from its package")
            yield from list_item(f"{package}.{name}", definition)


if __name__ == "__main__":
    print("\n".join(sorted(set(list_packages(Path(sys.argv[1]))))))
