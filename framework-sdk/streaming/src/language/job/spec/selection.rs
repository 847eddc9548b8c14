//! The `having` and `top` settings, which select the groups to emit: types, validation and evaluation.
//!
//! State holds all groups regardless of the selection, so these keys may change while a job runs.

use super::Window;
use crate::language::job::expr::term::Uncomputable;
use crate::language::job::expr::{self, Expr};
use crate::language::job::parse::section::Section;
use crate::language::value::{Column, Value};

const MAX_TOP: u64 = 10_000;

/// Selects the groups to emit. The default emits all of them.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Predicate over the output columns.
    pub having: Option<Expr>,
    pub top: Option<Top>,
}

/// Top-N: the groups of each window with the largest values in one output column.
#[derive(Clone, Copy, Debug)]
pub struct Top {
    pub groups: usize,
    /// Index of the output column to rank by.
    pub by: usize,
}

impl Selection {
    /// Reads `having` and `top`, which refer to the `output` columns.
    pub(crate) fn read(section: &mut Section<'_>, output: &[Column], window: Window) -> Self {
        let having = section.has("having").then(|| {
            let text = section.text("having");
            let parsed = Expr::parse(&text, output);
            parsed.map_err(|error| section.report("having", error.to_string())).ok()
        });

        let top = section.has("top").then(|| {
            if matches!(window, Window::Session { .. }) {
                section
                    .report("top", "cannot be combined with `session_gap`: each session is its own window");
            }
            if matches!(window, Window::Running { .. }) {
                section.report("top", "needs a [window]: it ranks the groups of a window when that closes");
            }

            section.section("top", |s| {
                let groups = s.integer("n", 1, 1, MAX_TOP);
                let name = s.text("by");
                let by = output.iter().position(|column| column.name == name);
                if by.is_none() && !name.is_empty() {
                    s.report("by", format!("unknown column `{name}`{}", expr::available_columns(output)));
                }
                Some(Top { groups: usize::try_from(groups).unwrap_or(usize::MAX), by: by? })
            })
        });

        Self { having: having.flatten(), top: top.flatten() }
    }

    /// Returns a selector that passes the selected rows to `emit`.
    pub(crate) fn selector<F: FnMut(&[Value])>(&self, emit: F) -> RowSelector<'_, F> {
        RowSelector { selection: self, best: Vec::new(), emit }
    }
}

/// Applies a [`Selection`] to a sequence of rows, holding at most twice the rows that `top` keeps per window.
pub(crate) struct RowSelector<'a, F> {
    selection: &'a Selection,
    /// The current window's candidates for `top`.
    best: Vec<Vec<Value>>,
    emit: F,
}

impl<F: FnMut(&[Value])> RowSelector<'_, F> {
    /// Adds a row. Rows must be sorted by window and then by key; the key order breaks ties.
    ///
    /// # Errors
    /// If `having` cannot be evaluated for the row.
    pub(crate) fn push(&mut self, row: &[Value]) -> Result<(), Uncomputable> {
        if !self.selection.having.as_ref().map_or(Ok(true), |having| having.accepts(row))? {
            return Ok(());
        }
        let Some(top) = self.selection.top else {
            (self.emit)(row);
            return Ok(());
        };

        // The first column is the window start.
        if self.best.first().is_some_and(|best| best.first() != row.first()) {
            self.flush();
        } else if self.best.len() / 2 >= top.groups {
            self.rank();
        }
        self.best.push(row.to_vec());
        Ok(())
    }

    /// Emits the rows of the last window.
    pub(crate) fn finish(mut self) {
        self.flush();
    }

    fn flush(&mut self) {
        self.rank();
        for row in self.best.drain(..) {
            (self.emit)(&row);
        }
    }

    fn rank(&mut self) {
        let Some(Top { groups, by }) = self.selection.top else { return };
        // The sort is stable, so ties stay in key order.
        self.best.sort_by(|a, b| b[by].compare(&a[by]));
        self.best.truncate(groups);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::value::Type;

    /// Builds rows from (window, key, value).
    fn rows(rows: &[(i64, &str, Value)]) -> Vec<Vec<Value>> {
        rows.iter()
            .map(|(at, key, value)| vec![Value::Time(*at), Value::Text((*key).into()), value.clone()])
            .collect()
    }

    fn select(selection: &Selection, rows: &[Vec<Value>]) -> Result<Vec<Vec<Value>>, Uncomputable> {
        let mut selected = Vec::new();
        let mut selector = selection.selector(|row| selected.push(row.to_vec()));
        rows.iter().try_for_each(|row| selector.push(row))?;
        selector.finish();
        Ok(selected)
    }

    #[test]
    fn top_keeps_the_largest_per_window_and_breaks_ties_by_key() {
        let all = rows(&[
            (0, "a", Value::Int(2)),
            (0, "b", Value::Decimal(3_500_000)),
            (0, "c", Value::Null),
            (0, "d", Value::Int(3)),
            (5, "a", Value::Null),
            (5, "b", Value::Int(1)),
            (5, "c", Value::Int(1)),
        ]);
        let top = |groups| Selection { having: None, top: Some(Top { groups, by: 2 }) };
        let keys = |selection: &Selection| -> String {
            let selected = select(selection, &all).unwrap();
            selected
                .iter()
                .map(|row| if let Value::Text(key) = &row[1] { key.as_str() } else { "?" })
                .collect()
        };
        assert_eq!(keys(&Selection::default()), "abcdabc");
        assert_eq!(keys(&top(1)), "bb");
        assert_eq!(keys(&top(2)), "bdbc");
        assert_eq!(keys(&top(9)), "bdacbca");
        let columns = [("window_start", Type::Time), ("k", Type::Text), ("v", Type::Int)]
            .map(|(name, kind)| Column { name: name.to_owned(), kind });
        let having = |text| Some(Expr::parse(text, &columns).unwrap());
        assert_eq!(keys(&Selection { having: having("k != 'b' and v > 0"), ..top(1) }), "dc");
        let faulty = Selection { having: having("1 / (v - 1) > 0"), top: None };
        assert_eq!(select(&faulty, &all), Err(Uncomputable::DivisionByZero));
    }
}
