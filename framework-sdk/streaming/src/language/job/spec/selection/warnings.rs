//! Warnings about groups that a job writes differently than its author probably expects.

use toml::Table;

use crate::language::job::expr::{Operator, quote_name};
use crate::language::job::{Aggregate, AggregateFunction, Expr, Job, SinkTarget, Window};

const WEEK_MS: i64 = 7 * 86_400_000;

impl Job {
    /// Returns the warnings about the job's keys, windows and `having`.
    pub(crate) fn group_warnings(&self) -> Vec<String> {
        [self.check_rounded_key(), self.check_stale_rows(), self.check_weeks(), self.check_days()]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Returns the output columns by which a row replaces an earlier one in the sink.
    fn list_sink_key(&self) -> &[String] {
        match &self.sink.target {
            SinkTarget::Postgres(table) => &table.key,
            SinkTarget::Table(key) => key,
            _ => &[],
        }
    }

    fn check_rounded_key(&self) -> Option<String> {
        let (keys, select) = match &self.aggregate {
            Some(aggregate) => (&aggregate.keys, aggregate.selection.expressions.select.as_slice()),
            None => (&self.deduplicate.as_ref()?.keys, &[][..]),
        };

        let precise_inputs = self.list_precise_inputs();
        let is_rounded = |name: &&String| {
            let selected = select.iter().find(|(column, _)| column.name == **name);
            let text = selected.map_or_else(|| quote_name(name), |(_, text)| text.clone());
            keys.iter().any(|key| precise_inputs.contains(key) && quote_name(key) == text)
        };
        let name = self.list_sink_key().iter().find(is_rounded)?;
        Some(format!(
            "sink.key: `{name}` is written with six places, so rows whose keys differ only after them replace each \
             other; group by `round(…, 6)` to combine them, or cast the key to `double precision`"
        ))
    }

    fn check_stale_rows(&self) -> Option<String> {
        let aggregate = self.aggregate.as_ref()?;
        let having = aggregate.selection.having.as_ref()?;
        let is_running = matches!(aggregate.window, Window::Running { .. }) && !self.source.finite;
        if !is_running || self.list_sink_key().is_empty() || stays_true(having, aggregate) {
            return None;
        }

        let warning = "aggregate.having: a group that stops matching is not written again, so the sink keeps its last \
                       row that matched; filter when you query the table, or in PostgreSQL, select the opposite \
                       condition as the column of `sink.delete_when`";
        Some(warning.to_owned())
    }

    fn check_days(&self) -> Option<String> {
        let aggregate = self.aggregate.as_ref()?;
        let zone = self.zone.as_ref().filter(|zone| !zone.is_utc())?.name();
        (aggregate.window.has_whole_days() && aggregate.zone.is_none() && !self.declares_zone).then(|| {
            format!(
                "window: these are days in UTC, although the source is in {zone}; choose with `zone = \"{zone}\"` or \
                 `zone = \"UTC\"` at the top of the job file"
            )
        })
    }

    fn check_weeks(&self) -> Option<String> {
        let Window::Tumbling { size_ms, offset_ms: 0 } = self.aggregate.as_ref()?.window else { return None };
        let file: Table = toml::from_str(self.as_toml()).ok()?;
        if size_ms % WEEK_MS != 0 || file.get("window")?.get("offset").is_some() {
            return None;
        }

        let warning = "window.size: these weeks start on Thursday, as the Unix epoch does; give the window the zone \
                       'UTC' for Monday, or the offset '0s' for Thursday";
        Some(warning.to_owned())
    }
}

/// Returns whether no further record can make `having` false for a group of a running aggregate. It may miss cases.
fn stays_true(having: &Expr, aggregate: &Aggregate) -> bool {
    use AggregateFunction::{Count, CountDistinct, Max, Min};
    match having {
        Expr::And(parts) | Expr::Or(parts) => parts.iter().all(|part| stays_true(part, aggregate)),
        Expr::Compare { column, .. } | Expr::IsNull { column, .. } if *column < aggregate.keys.len() => true,
        // An expired key starts again from zero.
        _ if matches!(aggregate.window, Window::Running { expire_after_ms: Some(_) }) => false,
        Expr::Compare { column, operator, .. } => matches!(
            (aggregate.values[column - aggregate.keys.len()].function, operator),
            (Count | CountDistinct | Max, Operator::Greater | Operator::GreaterOrEqual)
                | (Min, Operator::Less | Operator::LessOrEqual)
        ),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warn(sink_key: &str, sql: &str) -> String {
        let job = Job::from_toml_str(&format!(
            "name = 'a'\nsql = \"{sql}\"\n\
             sink = {{ kind = 'postgres', url = 'postgres://u@h/d', table = 't'{sink_key} }}\n\
             [source]\nkind = 'generator'"
        ));
        job.unwrap().expression_warnings().concat()
    }

    #[test]
    fn groups_that_the_sink_would_misrepresent_are_warned_of() {
        for (sql, expected) in [
            (
                "SELECT amount / 3.0 AS k, count(*) FROM source GROUP BY 1",
                "sink.key: `k` is written with six",
            ),
            ("SELECT x AS k FROM (SELECT amount / 3.0 AS x FROM source GROUP BY 1)", "sink.key: `k`"),
            ("SELECT round(amount / 3.0, 6) AS k, avg(amount / 3.0) FROM source GROUP BY 1", ""),
            ("SELECT seq AS k FROM source GROUP BY 1 HAVING count(*) < 5", "stops matching"),
            ("SELECT seq AS k FROM source GROUP BY 1 HAVING avg(amount) > 5", "stops matching"),
            ("SELECT seq AS k FROM source GROUP BY 1 HAVING count(*) > 5 AND k < 9", ""),
            (
                "SELECT seq AS k FROM source GROUP BY 1, expire_after(INTERVAL '1 hour') HAVING count(*) > 5",
                "stops matching",
            ),
        ] {
            let warnings = warn(", key = ['k']", sql);
            assert!(
                warnings.contains(expected) && warnings.is_empty() == expected.is_empty(),
                "{sql}: {warnings}"
            );
            assert_eq!(warn("", sql), "", "{sql}");
        }
    }

    #[test]
    fn weeks_that_start_on_thursday_by_default_are_warned_of() {
        let warn = |rest: &str| {
            warn("", &format!("SELECT count(*) FROM source GROUP BY date_bin(INTERVAL '1 week', time{rest})"))
        };
        assert!(warn("").contains("Thursday"));
        assert_eq!([warn(", 'UTC'"), warn(", INTERVAL '0s'"), warn(", TIMESTAMP '2024-01-04'")], [""; 3]);
    }
}
