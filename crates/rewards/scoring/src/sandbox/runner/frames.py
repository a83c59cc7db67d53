"""Takes the values of pandas apart into plain data, and builds them again. It is imported only together with pandas."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pandas


def column_parts(column: Any) -> tuple[Any, ...]:
    """Returns the values of a Series or an Index, and its dtype."""
    if isinstance(column.dtype, pandas.CategoricalDtype):
        return tuple(column.tolist()), (column.dtype.categories, column.dtype.ordered)
    return tuple(column.tolist()), str(column.dtype)


def new_column(values: tuple[Any, ...], dtype: Any) -> Any:
    return pandas.Series(list(values), dtype=pandas.CategoricalDtype(*dtype) if isinstance(dtype, tuple) else dtype)


def index_parts(index: Any) -> tuple[Any, ...]:
    return (*column_parts(index), index.name, getattr(index, "freqstr", None))


def new_index(values: tuple[Any, ...], dtype: Any, name: Any, frequency: str | None) -> Any:
    column = new_column(values, dtype)
    index = pandas.Index(column, dtype=column.dtype, name=name)
    return type(index)(index, freq=frequency) if frequency else index


def items_of(value: Any) -> list[Any]:
    if isinstance(value, pandas.Series):
        return [value.index, value.name, column_parts(value)]
    return [value.index, value.columns, *(column_parts(column) for _, column in value.items())]


def fill(target: Any, items: list[Any]) -> None:
    """Initializing an object again replaces its content in place."""
    index, label, *parts = items
    columns = [new_column(*one) for one in parts]
    if isinstance(target, pandas.Series):
        target.__init__(columns[0])
        target.name = label
    else:
        target.__init__(dict(enumerate(columns)), index=range(len(index)))
        target.columns = label
    target.index = index


INDEXES = ("Index", "DatetimeIndex", "TimedeltaIndex", "PeriodIndex", "CategoricalIndex", "IntervalIndex")
# These tables continue those of `library`.
ARGUMENTS: dict[str, Callable[[Any], tuple[Any, ...]]] = {
    "pandas.Timestamp": lambda value: (value.asm8, value.tz and str(value.tz)),
    "pandas.Timedelta": lambda value: (value.asm8,),
    "pandas.Period": lambda value: (str(value), value.freqstr),
    "pandas.Interval": lambda value: (value.left, value.right, value.closed),
    "pandas.NaTType": lambda _: (),
    "pandas.NAType": lambda _: (),
    "pandas.RangeIndex": lambda value: (value.start, value.stop, value.step, None, False, value.name),
    "pandas.MultiIndex": lambda value: (tuple(value), tuple(value.names)),
    **{f"pandas.{name}": index_parts for name in INDEXES},
}
CONSTRUCTORS: dict[str, Callable[..., Any]] = {
    "pandas.Timestamp": lambda moment, zone: pandas.Timestamp(moment, tz="UTC").tz_convert(zone),
    "pandas.NaTType": lambda: pandas.NaT,
    "pandas.NAType": lambda: pandas.NA,
    "pandas.MultiIndex": lambda rows, names: pandas.MultiIndex.from_tuples(list(rows), names=names),
    **{f"pandas.{name}": new_index for name in INDEXES},
}
