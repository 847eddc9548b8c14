//! Seeded generator of tables and of well-typed queries, each in Tepui's and in DuckDB's dialect.
//!
//! Expressions have the same text in both. They avoid the documented differences, such as the rounding of decimals.

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// In a template, `#` and the name of a column stand for any expression of that column's type.
const TYPES: [&str; 6] = ["#i", "#d", "#f", "#s", "#b", "#t"];

/// Returns the templates of a type, separated by `;`: those without operands, and those with operands.
fn list_templates(column: &str) -> (&'static str, &'static str) {
    match column {
        "i" => (
            "i; i; id; 0; 2; -3",
            "#i + #i; #i - #i; (#i) * (#i); #i * 2 - #i; (#i) / nullif(#i, 0); (#i) % 3; -(#i); abs(#i); length(#s);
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

pub(super) struct Query {
    pub(super) tepui: String,
    pub(super) duckdb: String,
    /// For a running aggregate, the number of key columns. Only the last row of each key counts.
    pub(super) running_keys: Option<usize>,
}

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
        for id in 0..self.0.random_range(10..80) {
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
            "SELECT id, i, d, f, unnest(split(s, ',')) AS s, b, t FROM source",
            "SELECT DISTINCT ON (i, b) * FROM source",
        ]);
        let (input, is_distinct) = (self.expand(input, 1), input.contains("DISTINCT"));
        let filter =
            if is_distinct || self.0.random_bool(0.5) { String::new() } else { self.expand("WHERE #b", 3) };
        let query = if is_distinct || self.0.random_bool(0.4) {
            self.generate_aggregation(&filter)
        } else {
            let items =
                ["s", "x", "i", "\"a b\""].map(|name| format!("{} AS {name}", self.generate_value(3)));
            let sql = format!(
                "SELECT {} {} FROM q {filter}",
                self.pick(&["id,", "id,", "DISTINCT"]),
                items.join(", ")
            );
            Query { tepui: sql.clone(), duckdb: sql, running_keys: None }
        };
        let reference = input.replace("split(s, ',')", "regexp_extract_all(s, '[^,]+')");
        Query {
            tepui: format!("WITH q AS ({input}) {}", query.tepui),
            duckdb: format!("WITH q AS ({reference} ORDER BY id) {}", query.duckdb),
            ..query
        }
    }

    /// Returns an aggregate in both dialects.
    fn generate_aggregate(&mut self) -> (String, String) {
        let function =
            self.pick(&["count(", "count(DISTINCT ", "min(", "max(", "sum(", "avg(", "first(", "last("]);
        let argument = match function {
            "sum(" | "avg(" => self.pick(&TYPES[..3]),
            // The parts of a split have the same `id`, so the reference cannot order them.
            "first(" | "last(" => self.pick(&["i", "d", "f", "b"]),
            _ => self.pick(&TYPES),
        };
        let argument = self.expand(argument, 1);
        let condition = self.0.random_bool(0.3).then(|| self.expand("#b", 1));
        let filter =
            condition.as_ref().map(|condition| format!(" FILTER (WHERE {condition})")).unwrap_or_default();
        let call = format!("{function}{argument}){filter}");
        let reference = match function {
            "sum(" => format!("coalesce({call}, 0)"),
            "first(" | "last(" => format!(
                "{function}{argument} ORDER BY t, id) FILTER (WHERE {argument} IS NOT NULL AND ({}))",
                condition.as_deref().unwrap_or("true")
            ),
            _ => call.clone(),
        };
        (call, reference)
    }

    fn generate_aggregation(&mut self, filter: &str) -> Query {
        let key = self.generate_value(1);
        let ((x, reference_x), (y, reference_y)) = (self.generate_aggregate(), self.generate_aggregate());
        let (window, bounds, rows) = self.pick(&WINDOWS);
        let having = if window.is_empty() {
            ""
        } else {
            self.pick(&["", "HAVING count(*) > 1", "HAVING n < 3 OR x IS NULL"])
        };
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
            running_keys: window.is_empty().then_some(1),
        }
    }
}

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
        "timezone('UTC', timezone('Europe/Berlin', w)) AS window_start,
         timezone('UTC', timezone('Europe/Berlin', w + INTERVAL 1 DAY)) AS window_end,",
        "SELECT *, date_trunc('day', timezone('Europe/Berlin', timezone('UTC', t))) AS w FROM r",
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
