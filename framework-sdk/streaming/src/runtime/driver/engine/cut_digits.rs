//! The note about times whose input has more digits than their column keeps.

use crate::language::job::{AggregateFunction, Job};
use crate::language::value::{CutColumns, Type};

/// Returns one note for each remedy.
pub(super) fn describe_cut_digits(job: &Job, cut: &CutColumns) -> Vec<String> {
    // The job may have been changed since.
    let is_current = |name: &str, kind: Type| {
        job.source.columns.iter().all(|column| column.name != name || column.kind == kind)
    };
    let list = |has_kind: fn(Type) -> bool| {
        let columns = cut.iter().filter(|(name, kind)| has_kind(**kind) && is_current(name, **kind));
        columns.map(|(name, _)| format!("`{}`", name.escape_debug())).collect::<Vec<_>>().join(", ")
    };

    let mut notes = Vec::new();
    let mut add = |start: &str, columns: String| {
        if !columns.is_empty() {
            notes.push(format!("{start}: {columns}"));
        }
    };
    add(
        "microseconds are cut from times; to keep them, set `type = \"time_us\"` on these columns",
        list(|kind| kind == Type::Time),
    );
    add(
        "nanoseconds are cut from times; to keep them, set `type = \"text\"`, or \"int\" for numbers, on these columns",
        list(|kind| kind == Type::TimeMicros),
    );

    // An event time in a column of another type is unchanged, and only the order within a millisecond is lost.
    let mut values = job.aggregate.iter().flat_map(|aggregate| &aggregate.values);
    if values.any(|value| matches!(value.function, AggregateFunction::First | AggregateFunction::Last)) {
        add(
            "`first` and `last` ignore the microseconds of the event time; set `type = \"time_us\"` on its column",
            list(|kind| !kind.is_time()),
        );
    }
    notes
}
