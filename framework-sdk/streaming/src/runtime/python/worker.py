"""The child process that calls a stream's Python functions. `protocol.rs` describes its messages.

It runs on Python 3.8 and later, with the standard library alone.
"""

# It runs the user's code and catches whatever that raises. `datetime.UTC` needs Python 3.11.
# ruff: noqa: BLE001, S102, UP017

from __future__ import annotations

import faulthandler
import json
import math
import os
import signal
import sys
import traceback
from collections.abc import Callable
from datetime import date, datetime, timedelta, timezone
from decimal import ROUND_HALF_UP, Context, Decimal
from itertools import groupby
from operator import itemgetter
from time import monotonic
from types import ModuleType
from typing import Any

# A response is sent early at either bound, so that slow calls are not taken for a hang and memory stays small.
MAX_RESPONSE_SECONDS = 0.2
MAX_RESPONSE_VALUES = 1 << 15
# Stops an endless generator well within the default memory of an executor.
MAX_RECORD_VALUES = 1 << 18
MAX_SUMMARY_CHARS = 300
MAX_TRACEBACK_CHARS = 1700
MAX_SOURCE_CHARS = 120
MAX_CAUSES = 3
MAX_DECIMAL_DIGITS = 38
# The flags of a code object that `async def` sets.
ASYNC_FLAGS = 0x280
NONE_HASH = 0xFCA86420

# The user's file. Its path is resolved before the working directory changes.
DIRECTORY, FILE_NAME = os.path.split(os.path.abspath(sys.argv[-1]))
IMPORT_ADVICE = "; list your own modules and packages in `python.files`, and install others for `python.interpreter`"

ENCODING_ERRORS = (TypeError, ValueError, ArithmeticError, RecursionError)

EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
DAY = timedelta(days=1)
MILLISECOND = timedelta(milliseconds=1)
MICROSECOND = timedelta(microseconds=1)
ROUNDING = Context(prec=80, rounding=ROUND_HALF_UP)
READERS: dict[str, Callable[[Any], Any]] = {
    "decimal": Decimal,
    "time": lambda ticks: EPOCH + MILLISECOND * ticks,
    "time_us": lambda ticks: EPOCH + MICROSECOND * ticks,
    "date": date.fromisoformat,
    "json": json.loads,
}


class ContractError(Exception):
    """The function or its result does not fit the job. A traceback would add nothing."""


def describe(error: BaseException) -> str:
    """Returns the exception, and then those that caused it. The most useful lines come first, as a status is short."""
    if isinstance(error, ContractError):
        lines = [str(error)]
    else:
        lines = format_exception(error)
        for _ in range(MAX_CAUSES):
            cause = error.__cause__ if error.__suppress_context__ else error.__context__
            if cause is None:
                break
            summary, *rest = format_exception(cause)
            lines += [f"Caused by {summary}", *rest]
            error = cause
    return "\n".join(lines)[:MAX_TRACEBACK_CHARS].encode(errors="backslashreplace").decode()


def format_exception(error: BaseException) -> list[str]:
    """Returns a summary, the traceback, and the rest of the message. Only the user's own frames are shown in full."""
    report = traceback.TracebackException.from_exception(error)
    frames = [frame for frame in reversed(report.stack) if frame.filename != describe.__code__.co_filename]
    report.stack.clear()
    details = "".join(report.format(chain=False)).splitlines()

    # The place of a syntax error precedes its message, and the members of a group are indented.
    summary = next(line for line in "".join(report.format_exception_only()).splitlines() if not line.startswith(" "))
    lines = [summary[:MAX_SUMMARY_CHARS] + (IMPORT_ADVICE if isinstance(error, ModuleNotFoundError) else "")]
    if frames:
        lines.append("Traceback (most recent call first):")

    for is_own, group in groupby(frames, is_own_frame):
        adjacent = list(group)
        if is_own:
            for frame in adjacent:
                lines += [f"  {locate_frame(frame)}", f"    {(frame.line or '')[:MAX_SOURCE_CHARS]}"]
        else:
            others = f", and {len(adjacent) - 1} more in libraries" if len(adjacent) > 1 else ""
            lines.append(f"  {locate_frame(adjacent[0])}{others}")
    return lines + [line[:MAX_SUMMARY_CHARS] for line in details if line != summary]


def is_own_frame(frame: traceback.FrameSummary) -> bool:
    path = frame.filename
    return path == FILE_NAME or (path.startswith(f"{DIRECTORY}/") and "-packages/" not in path[len(DIRECTORY) :])


def locate_frame(frame: traceback.FrameSummary) -> str:
    """Leaves out the directories of the sandbox and of installed packages, which are long and differ between hosts."""
    path = frame.filename.rpartition(f"{DIRECTORY}/")[2].rpartition("-packages/")[2]
    return f'File "{path}", line {frame.lineno}, in {frame.name}'


class Column:
    """Converts the values of one input or output column."""

    def __init__(self, name: str, kind: str, places: int) -> None:
        self.name = sys.intern(name)
        self.kind = kind
        self.last_place = Decimal(1).scaleb(-places)
        self.encode = json.JSONEncoder(allow_nan=False, separators=(",", ":"), default=self.convert).encode
        self.encode_document = json.JSONEncoder(allow_nan=False, ensure_ascii=False, default=self.convert).encode

    def read(self, values: list[Any], errors: dict[int, str]) -> list[Any]:
        reader = READERS.get(self.kind)
        if reader:
            for index, value in enumerate(values):
                try:
                    if value is not None:
                        values[index] = reader(value)
                except (ValueError, OverflowError, RecursionError) as error:
                    errors[index] = f"column `{self.name}`: Python cannot hold the value: {error}"
        return values

    def convert(self, value: Any) -> Any:
        """Returns the JSON form of a value that has none of its own."""
        if is_missing(value):
            return None
        if isinstance(value, datetime):
            if value.utcoffset() is None:
                raise ValueError("the datetime has no time zone; set its `tzinfo`")
            if self.kind in ("time", "time_us"):
                return (value - EPOCH) // (MILLISECOND if self.kind == "time" else MICROSECOND)
            if self.kind == "json":
                return value.isoformat()
        elif isinstance(value, date) and self.kind in ("date", "json"):
            return value.isoformat()
        elif isinstance(value, timedelta) and self.kind == "interval":
            # A subclass, such as that of pandas, may have a text form of its own.
            days, microseconds = divmod(abs(value) // MICROSECOND, DAY // MICROSECOND)
            sign = "-" if value < timedelta(0) else ""
            return f"{sign}{days} days {sign}{MICROSECOND * microseconds}"
        elif isinstance(value, Decimal) and self.kind in ("decimal", "float"):
            if not value.is_finite():
                return None
            if self.kind == "decimal" and value.adjusted() >= MAX_DECIMAL_DIGITS:
                raise ValueError("the number is too large for a decimal")
            rounded = self.kind == "decimal" and ROUNDING.quantize(value, self.last_place)
            # The engine rounds a float itself, and reports one that becomes 0.
            return format(rounded, "f") if rounded else float(value)
        elif type(value).__module__ == "numpy" and hasattr(value, "dtype") and value.dtype.kind in "biufU":
            plain = value.tolist()
            return None if is_non_finite(plain) else plain
        elif type(value).__module__ == "numpy" and type(value).__name__ in ("datetime64", "timedelta64"):
            # In a unit below a microsecond, the item is a plain number. So is that of months, and of too many days.
            plain = (value.astype(f"{value.dtype.kind}8[us]") if value.dtype.name.endswith("ns]") else value).item()
            if not isinstance(plain, int):
                return self.convert(plain)
        raise TypeError(f"a {type(value).__name__} is not a valid {self.kind}")

    def write_document(self, value: Any) -> str:
        try:
            return self.encode_document(value)
        except ValueError:
            # JSON has neither NaN nor infinities. Any other cause of the error raises it again.
            text = json.dumps(value, default=self.convert)
            return self.encode_document(json.loads(text, parse_constant=lambda _: None))

    def write(self, values: list[Any], counts: list[int], errors: dict[int, str]) -> str:
        try:
            return self.encode(values)
        except ENCODING_ERRORS:
            pass

        texts = []
        owners = (index for index, count in enumerate(counts) for _ in range(count))
        for index, value in zip(owners, values):
            try:
                texts.append("null" if is_non_finite(value) else self.encode(value))
            except ENCODING_ERRORS as error:
                errors.setdefault(index, describe(ContractError(f"column `{self.name}`: {error}")))
                texts.append("null")
        return f"[{','.join(texts)}]"


def is_missing(value: Any) -> bool:
    """Returns whether it is a null of pandas or NumPy, without importing either."""
    name = type(value).__name__
    if name in ("datetime64", "timedelta64"):
        return value.item() is None
    return name in ("NAType", "NaTType", "MaskedConstant")


def is_non_finite(value: Any) -> bool:
    return isinstance(value, float) and not math.isfinite(value)


def compile_record_builder(names: list[str]) -> Any:
    """Returns a function from values to a record. A dict display is much faster than `dict(zip())`."""
    keys = {f"k{index}": name for index, name in enumerate(names)}
    parameters = ", ".join(f"v{index}" for index in range(len(names)))
    items = ", ".join(f"k{index}: v{index}" for index in range(len(names)))
    return eval(f"lambda {parameters}: {{{items}}}", keys)


class Operator:
    """One `call` operator of the job."""

    def __init__(self, module: ModuleType, declaration: dict[str, Any]) -> None:
        self.function = find_function(module, declaration["function"])
        self.inputs = [Column(**column) for column in declaration["inputs"]]
        self.outputs = [Column(**column) for column in declaration["outputs"]]
        self.build_record = compile_record_builder([column.name for column in self.inputs])

        names = [column.name for column in self.outputs]
        self.names = dict.fromkeys(names).keys()
        self.documents = [index for index, column in enumerate(self.outputs) if column.kind == "json"]
        self.select: Any = itemgetter(*names) if len(names) > 1 else lambda row: (row[names[0]],)

        if declaration["is_scalar"]:
            function = self.function
            self.build_record = lambda is_called, *arguments: arguments if is_called else None
            self.function = lambda arguments: {names[0]: None if arguments is None else function(*arguments)}

    def respond(self, columns: list[list[Any]]) -> str:
        errors: dict[int, str] = {}
        records = map(self.build_record, *(column.read(own, errors) for column, own in zip(self.inputs, columns)))
        counts, values = self.call(records, errors)

        width = len(self.outputs)
        texts = [column.write(values[index::width], counts, errors) for index, column in enumerate(self.outputs)]
        return f"[{json.dumps(counts)},{json.dumps(errors)},[{','.join(texts)}]]"

    def call(self, records: Any, errors: dict[int, str]) -> tuple[list[int], list[Any]]:
        """Returns the number of rows for each of the first records, and the values of those rows.

        Values are taken out of a row at once, because a function may change the same dict and return it again.
        """
        function = self.function
        select = self.select
        width = len(self.outputs)
        plain_width = -1 if self.documents else width
        deadline = monotonic() + MAX_RESPONSE_SECONDS
        counts: list[int] = []
        values: list[Any] = []

        for record in records:
            try:
                result = None if errors and len(counts) in errors else function(record)
                if result is None:
                    counts.append(0)
                elif type(result) is dict and len(result) == plain_width:
                    try:
                        values += select(result)
                    except KeyError:
                        values += self.select_checked(result)
                    counts.append(1)
                else:
                    selected = self.select_all(result, plain_width)
                    values += selected
                    counts.append(len(selected) // width)
                    if len(values) > MAX_RESPONSE_VALUES:
                        break
            except MemoryError:
                # It says nothing about the record, which must not be dropped for it.
                raise
            except Exception as error:
                errors[len(counts)] = describe(error)
                counts.append(0)

            if monotonic() > deadline:
                break
        return counts, values

    def select_all(self, result: Any, plain_width: int) -> list[Any]:
        if type(result) is not list and (isinstance(result, (dict, str, bytes)) or not hasattr(result, "__iter__")):
            return self.select_checked(result)

        select = self.select
        values: list[Any] = []
        for row in result:
            try:
                values += select(row) if type(row) is dict and len(row) == plain_width else self.select_checked(row)
            except KeyError:
                values += self.select_checked(row)
            if len(values) > MAX_RECORD_VALUES:
                raise ContractError(f"the function returned more than {MAX_RECORD_VALUES} values for one record")
        return values

    def select_checked(self, row: Any) -> list[Any]:
        if not isinstance(row, dict):
            found = type(row).__name__
            raise ContractError(f"the function returned `{found}` as a record; return a dict, several, or None")
        if not row.keys() <= self.names:
            unknown = next(key for key in row if key not in self.names)
            raise ContractError(f"the function returned the key {unknown!r}, which is not in `columns`")

        values = list(map(row.get, self.names))
        for index in self.documents:
            try:
                values[index] = self.outputs[index].write_document(values[index])
            except ENCODING_ERRORS as error:
                raise ContractError(f"column `{self.outputs[index].name}`: {error}") from None
        return values


def find_function(module: ModuleType, name: str) -> Any:
    function = getattr(module, name, None)
    if not callable(function):
        members = vars(module).items()
        known = [f"`{key}`" for key, value in members if getattr(value, "__globals__", None) is vars(module)]
        raise ContractError(f"it has no function `{name}`" + (f", only {', '.join(known)}" if known else ""))
    if hasattr(function, "__code__") and function.__code__.co_flags & ASYNC_FLAGS:
        raise ContractError(f"`{name}` is async; wrap it in a function that calls `asyncio.run`")
    return function


def replace_none(value: Any) -> Any:
    """Returns a value that has the hash which Python 3.12 gives this one. Before that, `None` hashes by its address."""
    hash_method: object = type(value).__hash__
    if hash_method is tuple.__hash__:
        return tuple(map(replace_none, value))
    if hash_method is frozenset.__hash__:
        return frozenset(map(replace_none, value))
    return NONE_HASH if value is None else value


def load_module() -> ModuleType:
    """Runs the file in its directory, so that it finds the same files in a local run and in a sandbox."""
    sys.argv.pop()
    os.chdir(DIRECTORY)
    sys.path.insert(0, DIRECTORY)

    name = os.path.splitext(FILE_NAME)[0]
    module = ModuleType(f"tepui_{name}" if name in sys.modules else name)
    module.__file__ = os.path.join(DIRECTORY, FILE_NAME)
    if hash(None) != NONE_HASH:
        vars(module)["hash"] = lambda value: hash(replace_none(value))
    sys.modules[module.__name__] = module
    with open(FILE_NAME, "rb") as file:
        code = compile(file.read(), FILE_NAME, "exec", dont_inherit=True)
    exec(code, vars(module))
    return module


def serve(requests: Any, responses: Any) -> None:
    def send(text: str) -> None:
        sys.stdout.flush()
        signal.alarm(0)
        responses.write(f"{text}\n".encode())
        responses.flush()

    setup = json.loads(requests.readline())
    # The alarm terminates a hung process whose parent was killed.
    signal.alarm(setup["load_alarm_seconds"])
    try:
        module = load_module()
        operators = [Operator(module, declaration) for declaration in setup["operators"]]
    except (Exception, SystemExit) as error:
        send(json.dumps(describe(error)))
        return
    send("null")

    for line in requests:
        signal.alarm(setup["call_alarm_seconds"])
        index, *columns = json.loads(line)
        send(operators[index].respond(columns))


def main() -> None:
    # Neither `input()` nor a subprocess may read the requests.
    channel = os.dup(0)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)

    log: Any = sys.stdout
    log.reconfigure(errors="backslashreplace", line_buffering=True)
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR1, chain=True)

    # The channel stays open until the exit, which the parent waits for in that way.
    with open(channel, "rb", 1 << 16, closefd=False) as requests, open(channel, "wb", closefd=False) as responses:
        serve(requests, responses)


if __name__ == "__main__":
    main()
