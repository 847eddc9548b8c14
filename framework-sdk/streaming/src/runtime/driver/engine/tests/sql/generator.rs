//! Seeded generator of tables and of well-typed queries.
//!
//! A query has the same text in Tepui and in DuckDB, except for windows and for `first` and `last`, which go by event
//! time. DuckDB gets a plain query that spells out their definitions, and casts where its types differ.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::duckdb::Query;

/// In a template, `#` and the name of a column stand for any expression of that column's type.
const TYPES: [&str; 6] = ["#i", "#d", "#f", "#s", "#b", "#t"];

/// Returns the templates of a type, separated by `;`: those without operands, and those with operands.
fn list_templates(column: &str) -> (&'static str, &'static str) {
    match column {
        "i" => (
            "i; i; id; 0; 2; -3",
            "#i + #i; #i - #i; (#i) * (#i); #i * 2 - #i; greatest(#i, #i); (#i) % 3; -(#i); abs(#i); length(#s);
             CAST(floor(#d) AS BIGINT); EXTRACT(HOUR FROM #t); EXTRACT(DOW FROM #t); date_part('week', #t); month(#t);
             CASE #i WHEN 0 THEN #i WHEN 2 THEN NULL ELSE #i END; TRY_CAST(s AS BIGINT)",
        ),
        "d" => ("d; d; 1.5; -0.25", "#d + #d; #d - (#i); d * d; (#d) * i; (#d) % 2; round(#d, 1); ceil(#d); abs(#d)"),
        "f" => (
            "f; f; 1.5e0",
            "#f + #f; #f - (#i); (#f) * (#f); (#f) / 4; CAST(#i AS DOUBLE); round(#f); floor(#f); -(#f)",
        ),
        "s" => (
            "s; s; s; 'a'; 'it''s'; ''",
            "lower(#s); upper(#s); trim(#s); TRIM(LEADING 'a' FROM #s); rtrim(#s, 'b '); #s || #s; concat(#s, #i);
             substring(#s, 2); SUBSTRING(#s FROM i FOR 2); replace(#s, #s, 'x'); split_part(#s, ',', 2);
             CAST(#i AS TEXT); regexp_extract(#s, '([a-z])b', 1); strftime(#t, '%Y-%m-%d %H')",
        ),
        "b" => (
            "b; i > 0; 2 >= i; d < 1.5; i < 1.5; s <> 'a'; f >= 0; t < TIMESTAMP '2024-03-01 06:00:00'",
            "#b AND #b; #b OR #b; (#b OR #b) AND #b; NOT #b; #i < #i; #i+0 = #d; #f > #i;
             #s <= #s; #t > #t; (#b) = (#b);
             (#s) IS NULL; (#b) IS NOT NULL; (#b) IS NOT TRUE; (#b) IS FALSE; #i BETWEEN #i AND #i;
             #d NOT BETWEEN -1 AND 2.5; #i IN (0, 2, #i); #i NOT IN (1, NULL); #s IN ('a', 'Ab'); #s LIKE 'a%';
             #s NOT ILIKE '_B%'; #s LIKE '%!%' ESCAPE '!'; starts_with(#s, #s); contains(#s, 'b');
             regexp_matches(#s, '^[a-z]+$')",
        ),
        _ => (
            "t; t; TIMESTAMP '2024-03-01 00:00:00'",
            "#t + INTERVAL '90 minutes'; #t - INTERVAL '1' DAY; date_trunc('hour', #t); date_trunc('week', #t)",
        ),
    }
}

/// Aggregates, with the placeholders of their arguments. Those that `id` orders have no ties that matter.
const AGGREGATES: [&str; 24] = [
    "count(*)",
    "count(@any)",
    "count(DISTINCT @any)",
    "min(@any)",
    "max(@any)",
    "sum(@number)",
    "avg(@number)",
    "sum(DISTINCT @number)",
    "avg(DISTINCT @number)",
    "sum((#d) / 7)",
    "stddev_samp(@number)",
    "stddev_pop(@number)",
    "var_samp(@number)",
    "var_pop(@number)",
    "median(#i)",
    "quantile_cont(#f, 0.3)",
    "percentile_cont(0.75) WITHIN GROUP (ORDER BY i DESC)",
    "quantile_disc(@any, 0.4)",
    "bool_and(#b)",
    "bool_or(#b)",
    "min_by(d, id)",
    "max_by(t, id)",
    "string_agg(s, '-' ORDER BY s)",
    "string_agg(DISTINCT s, '' ORDER BY s DESC)",
];

/// Expressions over aggregates.
const SUMMARIES: [&str; 8] = [
    "sum(#i) / nullif(sum(#i), 0)",
    "sum(#d) / count(*)",
    "avg(#i) * 1000000",
    "avg((#d) / 3) * 300000 - min(#i)",
    "round(sum(#d), 1)",
    "max(#t) - min(#t)",
    "coalesce(min(#s), 'none') || count(*)",
    "CASE WHEN count(#b) > 2 THEN max(#f) END",
];

pub(super) struct Generator(SmallRng);

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        Self(SmallRng::seed_from_u64(seed))
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.0.random_range(0..choices.len())]
    }

    /// Returns a CSV file with nulls, and with event times out of order.
    pub(super) fn generate_table(&mut self) -> String {
        let mut csv = "id,i,d,f,s,b,t\n".to_owned();
        for id in 0..self.0.random_range(30..100) {
            let fields = [
                self.0.random_range(-4..6).to_string(),
                format!("{:.2}", f64::from(self.0.random_range(-80..80)) / 20.0),
                (f64::from(self.0.random_range(-20..20)) / 4.0).to_string(),
                self.pick(&["a", "Ab", "ab ab", "\"a,b,,c\"", "\" b \"", "éb", "it's", "5%", "42"])
                    .to_owned(),
                self.pick(&["true", "false"]).to_owned(),
            ];
            let fields =
                fields.map(|field| if self.0.random_bool(0.15) { String::new() } else { field }).join(",");
            let day = self.pick(&["02-29", "03-01", "03-31"]);
            let (hour, minute) = (self.0.random_range(0..24), self.pick(&["00", "30"]));
            csv += &format!("{id},{fields},2024-{day}T{hour:02}:{minute}:00Z\n");
        }
        csv
    }

    fn expand(&mut self, template: &str, depth: u32) -> String {
        let mut parts = template.trim().split('#');
        let mut text = parts.next().unwrap().to_owned();
        for part in parts {
            let (column, rest) = part.split_at(1);
            let (leaves, operators) = list_templates(column);
            let templates = match self.0.random_range(0..10) {
                choice if depth == 0 || choice < 2 => leaves.to_owned(),
                2 => "coalesce(@, @); CASE WHEN #b THEN @ ELSE @ END; CASE WHEN #b THEN @ END"
                    .replace('@', &format!("#{column}")),
                _ => operators.to_owned(),
            };
            let template = self.pick(&templates.split(';').collect::<Vec<_>>());
            text += &self.expand(template, depth.saturating_sub(1));
            text += rest;
        }
        text
    }

    fn generate_value(&mut self, depth: u32) -> String {
        let template = self.pick(&TYPES);
        self.expand(template, depth)
    }

    pub(super) fn generate_query(&mut self) -> Query {
        let input = self.pick(&[
            "SELECT * FROM source",
            "SELECT * FROM source WHERE #b",
            "SELECT #s AS s, #i AS i, #b AS b, t, f, d, id FROM source",
            "SELECT id, i, d, f, label AS s, b, t FROM source LEFT JOIN labels ON code = #i",
            "SELECT id, l.code AS i, d, f, s || label AS s, b, t FROM source JOIN labels l ON i = l.code",
            "SELECT id, i, d, f, concat(l.label, m.label) AS s, b, t FROM source LEFT JOIN labels l ON l.code = i \
             AND (#b) LEFT JOIN labels m ON m.label <> s AND m.code = #i",
            "SELECT id, i, d, f, unnest(string_to_array(s, ',')) AS s, b, t FROM source",
            "SELECT DISTINCT ON (i, b) * FROM source",
        ]);
        let (input, is_distinct) = (self.expand(input, 1), input.contains("DISTINCT"));
        let filter =
            if is_distinct || self.0.random_bool(0.5) { String::new() } else { self.expand("WHERE #b", 3) };
        let query = match self.0.random_range(0..12) {
            0..3 => self.generate_windows(&filter),
            10.. => self.generate_ranking(&filter),
            choice if choice < 6 || is_distinct => Query::same(&self.generate_aggregation(&filter)),
            _ => Query::same(&self.generate_projection(&filter)),
        };
        Query {
            tepui: format!("WITH q AS ({input}) {}", query.tepui),
            duckdb: adapt_types(&format!("WITH q AS ({input}) {}", query.duckdb), query.zone),
            zone: query.zone,
        }
    }

    /// Returns the top records or groups of each key. The sort keys leave no tie between different rows.
    fn generate_ranking(&mut self, filter: &str) -> Query {
        let key = self.generate_value(1);
        let value = self.generate_value(1);
        let direction = self.pick(&["", "DESC", "NULLS FIRST", "DESC NULLS FIRST"]);
        let limit = self.pick(&["= 1", "<= 3", "= 2", "IN (1, 3)", "< 3 AND x IS NOT NULL"]);
        let form = self.pick(&["@ QUALIFY n", "SELECT * FROM (@) ranked WHERE n"]);
        let complete = |numbered: String| format!("{} {limit}", form.replace('@', &numbered));

        if self.0.random_bool(0.3) {
            let x = self.generate_aggregate();
            let by = self.pick(&["count(*)", "sum(d)", "max(s)"]);
            return Query::same(&complete(format!(
                "SELECT b, i, {x} AS x, row_number() OVER (PARTITION BY b ORDER BY {by} {direction}, i) AS n \
                 FROM q {filter} GROUP BY b, i"
            )));
        }

        let by = self.pick(&["i", "d", "f", "s", "b", "t", "d / 7", "abs(i)"]);
        let window = self.pick(&["", "", ", date_bin(INTERVAL '6 hours', t)"]);
        let tepui = complete(format!(
            "SELECT id, s, {value} AS x, row_number() OVER (PARTITION BY {key}{window} ORDER BY {by} {direction}, id, s) \
             AS n FROM q {filter}"
        ));
        Query { duckdb: tepui.replace("date_bin", "time_bucket"), tepui, zone: None }
    }

    fn generate_projection(&mut self, filter: &str) -> String {
        let items = ["s", "x", "i", "\"a b\""].map(|name| format!("{} AS {name}", self.generate_value(3)));
        let head = self.pick(&["id,", "id, (#d) / nullif(#i, 0),", "DISTINCT"]);
        let order = if self.0.random_bool(0.5) {
            self.generate_order(&["x", "s", "\"a b\"", "i", "1"])
        } else {
            String::new()
        };
        format!("SELECT {} {} FROM q {filter} {order}", self.expand(head, 1), items.join(", "))
    }

    /// Returns an `ORDER BY` over `keys`, which must leave no tie between different rows, and perhaps a limit.
    fn generate_order(&mut self, keys: &[&str]) -> String {
        let directions = ["", " ASC NULLS FIRST", " DESC NULLS LAST", " DESC NULLS FIRST"];
        let keys: Vec<String> = keys.iter().map(|key| format!("{key}{}", self.pick(&directions))).collect();
        format!(
            "ORDER BY {} {}",
            keys.join(", "),
            self.pick(&["", "LIMIT 4", "LIMIT 9 OFFSET 1", "OFFSET 1"])
        )
    }

    fn generate_aggregate(&mut self) -> String {
        if self.0.random_bool(0.25) {
            let template = self.pick(&SUMMARIES);
            return self.expand(template, 1);
        }
        let template = self
            .pick(&AGGREGATES)
            .replace("@any", self.pick(&TYPES))
            .replace("@number", self.pick(&TYPES[..3]));
        let filter = self.pick(&["", "", " FILTER (WHERE #b)"]);
        self.expand(&(template + filter), 1)
    }

    fn generate_aggregation(&mut self, filter: &str) -> String {
        let (key, x, y) = (self.generate_value(1), self.generate_aggregate(), self.generate_aggregate());
        let having = self.pick(&["", "", "HAVING count(*) > 1", "HAVING max(i) < 5 OR sum(d) IS NULL"]);
        match self.0.random_range(0..5) {
            0 => format!("SELECT {x}, {y} FROM q {filter}"),
            1 => format!("SELECT {x}, {y} FROM q {filter} GROUP BY b, i {having}"),
            2 => format!(
                "SELECT y, n * 2, k, x FROM (SELECT {key} AS k, {x} AS x, {y} AS y, count(*) AS n FROM q {filter} \
                 GROUP BY 1 {having}) g WHERE n < 9 OR x IS NULL"
            ),
            _ => {
                let order = self.generate_order(&["count(*)", "min(d)", "k"]);
                format!("SELECT {x}, {key} AS k, {y} FROM q {filter} GROUP BY 2 {having} {order}")
            }
        }
    }

    /// Returns `first` or `last` in both dialects.
    fn generate_timed_aggregate(&mut self) -> (String, String) {
        let function = self.pick(&["first", "last"]);
        // The parts of a split have the same `id`, so the reference cannot order them.
        let argument = self.pick(&["i", "d", "f", "b"]);
        (
            format!("{function}({argument})"),
            format!("{function}({argument} ORDER BY t, id) FILTER (WHERE {argument} IS NOT NULL)"),
        )
    }

    fn generate_windows(&mut self, filter: &str) -> Query {
        let (key, x) = (self.generate_value(1), self.generate_aggregate());
        let reference_x = subtract_in_utc(&x);
        let (y, reference_y) = self.generate_timed_aggregate();
        let (window, bounds, rows) = self.pick(&WINDOWS);
        let having = self.pick(&["", "HAVING count(*) > 1", "HAVING n < 3 OR x IS NULL"]);
        let has_top = !window.is_empty() && !window.contains("session") && self.0.random_bool(0.3);
        let top = |ties: &str| {
            let top =
                format!("QUALIFY row_number() OVER (PARTITION BY window_start ORDER BY n DESC{ties}) <= 2");
            if has_top { top } else { String::new() }
        };
        Query {
            tepui: format!(
                "SELECT {key} AS k, count(*) AS n, {x} AS x, {y} AS y FROM q {filter} GROUP BY k{window} {having} {}",
                top("")
            ),
            duckdb: format!(
                ", r AS (SELECT *, {key} AS k FROM q {filter}) SELECT * FROM (
                 SELECT {bounds} k, count(*) AS n, {reference_x} AS x, {reference_y} AS y
                 FROM ({rows}) GROUP BY k, w {having}) {}",
                top(", k NULLS FIRST")
            ),
            zone: window.contains(WINDOW_ZONE).then_some(WINDOW_ZONE),
        }
    }
}

/// Gives a query for DuckDB the types with which it computes what PostgreSQL would.
fn adapt_types(sql: &str, zone: Option<&str>) -> String {
    // A decimal times a `BIGINT` has 37 digits. `CASE` and `coalesce` would then drop places to stay within 38.
    let sql = sql.replace(") * i", ") * i::SMALLINT");
    if zone.is_none() {
        return sql;
    }

    // Only a `TIMESTAMPTZ` follows the session's zone.
    format!(
        "WITH source AS (SELECT * REPLACE (timezone('UTC', t) AS t) FROM main.source) SELECT * FROM ({})",
        sql.replace("TIMESTAMP '", "TIMESTAMPTZ '")
    )
}

/// Makes `max(…) - min(…)` of times the elapsed time, as in PostgreSQL. DuckDB counts its days on the wall clock.
fn subtract_in_utc(aggregate: &str) -> String {
    match aggregate.split_once(" - min") {
        Some((latest, arguments)) if latest.starts_with("max(") => {
            format!("timezone('UTC', {latest}) - timezone('UTC', min{arguments})")
        }
        _ => aggregate.to_owned(),
    }
}

/// The zone that one of `WINDOWS` names. It applies to all expressions of that query.
const WINDOW_ZONE: &str = "Europe/Berlin";

/// A window in Tepui; and in DuckDB its bounds, and a query that assigns the rows of `r` to windows `w`.
const WINDOWS: [(&str, &str, &str); 7] = [
    ("", "", "SELECT *, 0 AS w FROM r"),
    (
        ", date_bin(INTERVAL '6 hours', t)",
        "w AS window_start, w + INTERVAL 6 HOUR AS window_end,",
        "SELECT *, time_bucket(INTERVAL 6 HOUR, t) AS w FROM r",
    ),
    (
        ", date_bin(INTERVAL '1 day', t, INTERVAL '-8 hours')",
        "w AS window_start, w + INTERVAL 1 DAY AS window_end,",
        "SELECT *, time_bucket(INTERVAL 1 DAY, t, INTERVAL '-8 hours') AS w FROM r",
    ),
    (
        ", date_bin(INTERVAL '1 month', t)",
        "w AS window_start, w + INTERVAL 1 MONTH AS window_end,",
        "SELECT *, date_trunc('month', t) AS w FROM r",
    ),
    (
        ", date_bin(INTERVAL '1 day', t, 'Europe/Berlin')",
        "w AS window_start, w + INTERVAL 1 DAY AS window_end,",
        "SELECT *, date_trunc('day', t) AS w FROM r",
    ),
    (
        ", hop(t, INTERVAL '4 hours', INTERVAL '12 hours')",
        "w AS window_start, w + INTERVAL 12 HOUR AS window_end,",
        "SELECT *, time_bucket(INTERVAL 4 HOUR, t) - to_hours(4 * hop) AS w FROM r, range(3) hops(hop)",
    ),
    (
        ", session(t, INTERVAL '2 hours')",
        "min(t) AS window_start, max(t) + INTERVAL 2 HOUR AS window_end,",
        "SELECT *, count(*) FILTER (WHERE opens) OVER (PARTITION BY k ORDER BY t) AS w
         FROM (SELECT *, t >= lag(t) OVER (PARTITION BY k ORDER BY t) + INTERVAL 2 HOUR AS opens FROM r)",
    ),
];
